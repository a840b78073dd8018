// The search field and the filter form, which mirror each other. Submitting either one writes the
// filters to the address.

import {
  createElement,
  escapeControls,
  fetchJson,
  find,
  formatEntries,
  newestId,
  replaceLinks,
} from './cluster.js'
import { linkTo, linkTogglingColumn, readAddress } from './address.js'
import {
  createFilters,
  FILTER_NAMES,
  formatTerms,
  isTimeFilter,
  parseConditions,
  parseTerms,
  quoteIfNeeded,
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
  resolveTimes()
  const { filters, columns } = readAddress()
  searchField.value = formatTerms(filters)
  drawFields(new URLSearchParams(filters))
  const distinct = new Map(filters.map(pair => [String(pair), pair]))
  const filterChips = [...distinct].map(([key, [name, value]]) =>
    createChip(
      CHIP_LABELS[name] ?? name,
      isTimeFilter(name) ? `${formatShortTime(value)} ${zoneName()}` : value,
      linkTo({ filters: filters.filter(pair => String(pair) !== key) }),
    ),
  )
  const columnChips = columns.map(path => createChip('Column', path, linkTogglingColumn(path)))
  replaceLinks(find('#chips'), [...filterChips, ...columnChips])
  try {
    showResults(createFilters(filters))
  } catch (error) {
    clearResults(error.message)
  }
}

/** Replace ages and local times in a typed address, so that it means the same to everyone. */
function resolveTimes() {
  const { filters } = readAddress()
  const resolved = filters.map(([name, text]) => [
    name,
    (isTimeFilter(name) && parseTime(text)) || text,
  ])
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
  fields.where.value = filters.getAll('where').map(quoteIfNeeded).join(' ')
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
  const topics = /^[^\s"*:=]{1,60}$/.test(text) ? await fetchTopics(text) : []
  return { filters: topics[0]?.topic === text ? [['topic', text]] : parseTerms(text), id: null }
}

const fetchTopics = async prefix =>
  (await fetchJson(`topics?${new URLSearchParams({ prefix, limit: 8 })}`)) ?? []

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
  const pairs = FILTER_NAMES.flatMap(name => {
    const { value } = fieldOf(name)
    if (name === 'where') return parseConditions(value).map(condition => [name, condition])
    return value.trim() ? [[name, name === 'contains' ? value : value.trim()]] : []
  })
  searchField.value = formatTerms(pairs)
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
  const topics = /^[^*]+$/.test(value) ? await fetchTopics(value) : []
  if (fields.topic.value !== value) return
  find('#topic-suggestions').replaceChildren(
    ...topics.map(({ topic, count }) => new Option(formatEntries(count), topic)),
  )
}
