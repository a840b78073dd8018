// The panel of the selected entry, which both views use.

import { describeCopies, drawLanes, fetchAcks } from './acks.js'
import { absoluteLink, linkTo, linkTogglingColumn, linkWithFilters } from './address.js'
import { cluster, hasRole, ownNode } from './cluster.js'
import { filtersForField } from './conditions.js'
import { announce, copyText, createElement, find, replaceLinks, setText } from './dom.js'
import { escapeControls, formatCount, formatDuration } from './format.js'
import { isValue, jsonTokens } from './json.js'
import { readJson, sleep } from './requests.js'
import { BACKUP_ADVICE } from './scan.js'
import { formatOffset, formatTime } from './times.js'

const LINKED_TOKENS_MAX = 5000 // Further tokens are plain text, which is quicker to draw.

const panel = find('#entry')
let selection = null

export function hideEntry() {
  selection = null
  panel.hidden = true
}

/**
 * Show an entry, and update it until all nodes have it.
 *
 * options.entry: the entry, if it is already loaded. options.preview: its text until it is committed.
 * options.onClose, options.onFollowTopic: the handlers of the buttons. The second is optional.
 */
export async function showEntry(id, options) {
  if (selection?.id === id) return drawEntry()
  const current = (selection = { id, ...options })
  if (current.entry) drawEntry()
  await sleep(120) // debounce, so that holding an arrow key sends no requests
  for (; selection === current; await sleep(1000)) {
    if (document.hidden) continue
    const wasLoaded = Boolean(current.entry)
    const isPending = current.preview !== undefined && ownNode()?.committed_id < id
    try {
      if (!isPending) current.entry ??= await fetchEntry(current)
    } catch (error) {
      current.error = error
    }
    if (selection !== current) return
    if (!wasLoaded) drawEntry()
    if (current.entry ? !hasRole('append') : current.error?.status < 500) return
    if (cluster.master && hasRole('append')) current.acks = await fetchAcks(id).catch(() => null)
    if (selection !== current) return
    drawCopies()
    if (current.entry && current.acks?.delays.size === cluster.nodes.length) return
  }
}

const fetchEntry = async ({ id }) => (await readJson(`logs/${id}`, { with: 'all' })).body

function drawEntry() {
  const { id, entry, preview, error, onFollowTopic } = selection
  const message = entry?.message ?? preview ?? ''
  const tokens = jsonTokens(message)
  const advice = error?.status === 410 ? ` ${BACKUP_ADVICE}` : ''
  const problem = entry || !error ? '' : `The entry cannot be shown. ${error.message}${advice}`
  panel.hidden = false
  setText(find('h2', panel), `Entry ${formatCount(id)}`)
  setText(find('.error', panel), problem)
  replaceLinks(find('dl', panel), entry ? createMetadata(entry) : [])
  replaceLinks(find('pre', panel), tokens ? createJson(tokens) : [escapeControls(message)])
  find('pre', panel).hidden = !message
  find('#json-hint').hidden = !tokens
  find('#copy-message').hidden = !entry
  find('#follow-topic').hidden = !(onFollowTopic && entry?.topic)
  announce(problem || `Entry ${formatCount(id)}: ${message.slice(0, 200)}`)
  drawCopies()
}

function createMetadata({ time, by, topic }) {
  const link = (name, value) =>
    value
      ? createElement('a', { href: linkWithFilters([[name, value]]) }, escapeControls(value))
      : 'none'
  const facts = {
    Stored: `${formatTime(time)} ${formatOffset(time)}`,
    Author: link('by', by),
    Topic: link('topic', topic),
  }
  return Object.entries(facts).flatMap(([label, value]) => [
    createElement('dt', {}, label),
    createElement('dd', {}, value),
  ])
}

function createJson(tokens) {
  const linked = tokens
    .slice(0, LINKED_TOKENS_MAX)
    .flatMap(token => [token.space, createToken(token)])
  const plain = tokens.slice(LINKED_TOKENS_MAX).map(({ space, text }) => space + text)
  return [...linked, escapeControls(plain.join(''))]
}

function createToken(token) {
  const { kind, path, value } = token
  const text = escapeControls(token.text)
  const link = (href, title) => createElement('a', { className: kind, href, title }, text)
  if (kind === 'key') return link(linkTogglingColumn(path), `Show or hide the column ${path}`)
  const filters = isValue(token) ? filtersForField(path, value) : []
  return filters.length ? link(linkWithFilters(filters), `Filter by ${filters[0][1]}`) : text
}

function drawCopies() {
  const { acks } = selection
  find('#copies').hidden = !acks
  if (!acks) return
  const { batch, delays } = acks
  drawLanes(find('.lanes', panel), delays)
  const knownMs = [...delays.values()].filter(ms => ms !== null)
  const slowestMs = knownMs.length === cluster.nodes.length && Math.max(...knownMs)
  // The bars say nothing if all nodes have the entry and only the master's time is known.
  find('.lanes', panel).hidden = delays.size === cluster.nodes.length && knownMs.length <= 1
  const duration = slowestMs ? `, which took ${formatDuration(slowestMs)}` : ''
  const facts = [`The entry is ${describeCopies(delays)}${duration}.`]
  if (batch)
    facts.push(
      `Batch ${formatCount(batch.first_id)} to ${formatCount(batch.last_id)}, hash ${batch.hash}.`,
    )
  setText(find('#copies p'), facts.join(' '))
}

find('#close-entry').onclick = () => selection.onClose()
find('#follow-topic').onclick = () => selection.onFollowTopic(selection.entry.topic)
find('#copy-message').onclick = ({ target }) => copyText(target, selection.entry.message)
find('#copy-entry-link').onclick = ({ target }) =>
  copyText(target, absoluteLink(linkTo({ id: selection.id })))
panel.onkeydown = ({ key }) => {
  if (key === 'Escape') selection.onClose()
}
