// The search field and the filter form, which mirror each other. Submitting either one writes the
// filters to the address.

import {
  cluster,
  createElement,
  escapeControls,
  fetchJson,
  find,
  formatEntries,
  mayRead,
  newestId,
  replaceLinks,
} from './cluster.js'
import { linkTo, linkTogglingColumn, linkWithFilters, readAddress } from './address.js'
import { formatConditions } from './conditions.js'
import {
  createFilters,
  FILTER_NAMES,
  formatTerms,
  isTimeFilter,
  parseConditions,
  parseTerms,
} from './filters.js'
import { clearResults, showResults } from './results.js'
import { chooseZone, formatShortTime, isUtc, localZone, parseTime, zoneName } from './times.js'

const CHIP_LABELS = {
  contains: 'Contains the phrase',
  where: 'Field',
  by: 'Author',
  topic: 'Topic',
  since: 'At or after',
  until: 'Before',
}

const searchField = find('#find')
const form = find('#filters')
const fields = form.elements
// An input named "contains" would hide the form's method of that name.
const fieldOf = name => fields[name === 'contains' ? 'text' : name]

const dayAfter = day => new Date(Date.parse(day) + 86_400_000).toJSON()?.slice(0, 10)

/** Draw the Entries view from the address. */
export function drawSearch() {
  completeAddress()
  const { filters, columns } = readAddress()
  searchField.value = formatTerms(filters)
  drawFields(new URLSearchParams(filters))
  const distinct = new Map(filters.map(pair => [String(pair), pair]))
  const filterChips = [...distinct].map(([key, [name, value]]) => {
    const others = filters.filter(pair => String(pair) !== key)
    const isLiteral = name === 'where' && others.length + 1 < filters.length
    const text = isTimeFilter(name)
      ? `${formatShortTime(value)} ${zoneName()}`
      : isLiteral
        ? formatConditions([value, value])[0]
        : value
    return createChip(CHIP_LABELS[name] ?? name, text, linkTo({ filters: others }))
  })
  const columnChips = columns.map(path => createChip('Column', path, linkTogglingColumn(path)))
  const topic = new URLSearchParams(filters).get('topic') ?? ''
  const topicLinks = cluster.ownTopics
    .filter(own => own !== topic)
    .map(own => createElement('a', { href: linkWithFilters([['topic', own]]) }, `Switch to ${own}`))
  replaceLinks(find('#chips'), [...filterChips, ...columnChips, ...topicLinks])
  try {
    if (!mayRead(topic))
      throw new Error(`This token may read only ${cluster.ownTopics.join(', ')}.`)
    showResults(createFilters(filters))
  } catch (error) {
    clearResults(error.message)
  }
}

/**
 * Replace ages and local times in a typed address, and add a limited token's topics, so that it
 * means the same to everyone.
 */
function completeAddress() {
  const { filters } = readAddress()
  const resolved = filters.map(([name, text]) => [
    name,
    (isTimeFilter(name) && parseTime(text)) || text,
  ])
  if (cluster.ownTopics.length && !filters.some(([name]) => name === 'topic'))
    resolved.push(['topic', cluster.ownTopics[0]])
  if (String(resolved) !== String(filters))
    history.replaceState(null, '', linkTo({ filters: resolved }))
}

function drawDay() {
  const since = fields.since.value
  fields.day.value = since.length === 10 && dayAfter(since) === fields.until.value ? since : ''
}

function drawFields(filters) {
  for (const name of FILTER_NAMES) {
    const value = filters.get(name) ?? ''
    fieldOf(name).value = isTimeFilter(name) ? formatShortTime(value) : value
  }
  drawDay()
  fields.where.value = formatConditions(filters.getAll('where')).join(' ')
  const zones = [new Option('UTC', 'utc')]
  if (localZone() !== 'UTC') zones.push(new Option(localZone(), 'local', false, !isUtc()))
  fields.zone.replaceChildren(...zones)
}

const createChip = (label, value, href) =>
  createElement(
    'a',
    { className: 'chip', href, title: 'Remove', ariaLabel: `Remove: ${label} ${value}` },
    `${label} `,
    createElement('bdi', {}, escapeControls(value)),
  )

/** Go to `link` and draw it at once. The search is repeated even if it has not changed. */
function open(link) {
  clearResults()
  if (link !== location.hash) history.pushState(null, '', link)
  dispatchEvent(new HashChangeEvent('hashchange'))
}

/** Return the state for a search. A single word can also be an entry's id or a topic. */
async function interpret(text) {
  const id = /^\d[\d,]*$/.test(text) && Number(text.replaceAll(',', ''))
  if (id && id <= newestId()) return { filters: [], id }
  const isTopic = /^[^\s"*:=]{1,60}$/.test(text) && (await topicExists(text))
  return { filters: isTopic ? [['topic', text]] : parseTerms(text), id: null }
}

const topicExists = async topic =>
  mayRead(topic) && (await fetchJson(`logs?${new URLSearchParams({ topic, last: 1 })}`))?.length > 0

/** Return the options for a topic that starts with `prefix`. A limited token may not list topics. */
async function suggestTopics(prefix) {
  if (cluster.ownTopics.length) return cluster.ownTopics.map(topic => new Option(topic))
  if (!/^[^*]+$/.test(prefix)) return []
  const topics = await fetchJson(`topics?${new URLSearchParams({ prefix, limit: 8 })}`)
  return (topics ?? []).map(({ topic, count }) => new Option(formatEntries(count), topic))
}

find('#search').onsubmit = form.onsubmit = async event => {
  event.preventDefault()
  const text = searchField.value
  try {
    const state = await interpret(text.trim())
    if (searchField.value === text) open(linkTo(state))
  } catch (error) {
    if (find('#reader').hidden) open(linkTo({}))
    searchField.value = text
    find('#chips').replaceChildren()
    clearResults(error.message)
  }
  if (event.target !== form) searchField.focus() // It lost the focus if it moved to this view.
}

find('#show-filters').onclick = ({ target }) => {
  target.ariaExpanded = target.ariaExpanded !== 'true'
}

searchField.oninput = () => {
  try {
    drawFields(parseTerms(searchField.value))
  } catch {
    // The user is still typing. Submitting reports the error.
  }
}

form.oninput = ({ target }) => {
  if (target === fields.zone) return
  if (target === fields.day) {
    fields.since.value = target.value
    fields.until.value = dayAfter(target.value) ?? ''
  } else drawDay()
  const pairsOf = name => {
    const { value } = fieldOf(name)
    if (name === 'where') return parseConditions(value)
    return value.trim() ? [[name, name === 'contains' ? value : value.trim()]] : []
  }
  try {
    searchField.value = formatTerms(FILTER_NAMES.flatMap(pairsOf))
  } catch {
    searchField.value = fields.where.value // Submitting reports the error.
  }
}

fields.zone.onchange = ({ target }) => {
  const text = searchField.value
  const isSubmitted = text === formatTerms(readAddress().filters)
  chooseZone(target.value)
  drawSearch()
  if (isSubmitted) return
  searchField.value = text // Its times are now meant in the new zone.
  searchField.oninput()
}

fields.topic.oninput = async ({ target: { value } }) => {
  const options = await suggestTopics(value)
  if (fields.topic.value === value) find('#topic-suggestions').replaceChildren(...options)
}
