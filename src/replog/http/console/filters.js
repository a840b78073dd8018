// Converts a search's filters to and from typed terms, a read's parameters and a command.
//
// Filters are `URLSearchParams` with the names that `GET /logs` uses. Only `where` can repeat.

import { shellQuote } from './cluster.js'
import {
  addCondition,
  formatConditions,
  isCondition,
  quote,
  quoteIfNeeded,
  splitCondition,
  splitTerms,
  unquote,
} from './conditions.js'
import { formatShortTime, parseTime } from './times.js'

export const FILTER_NAMES = ['contains', 'where', 'by', 'topic', 'since', 'until']
const ALIASES = new Map([
  ['text', 'contains'],
  ['message', 'contains'],
  ['field', 'where'],
  ['author', 'by'],
])
const URL_PATTERN = /^(?:\/|[^"=<>]*(?::\/\/|\?[^=]))/
const OPERATOR_HINT = 'Every term must hold. Write a|=1 a|=2 for either value, and a!=1 for not.'
const QUOTING_HINT = 'To search for it as text, put it in double quotes.'

export const filterName = word => ALIASES.get(word?.toLowerCase()) ?? word?.toLowerCase()
export const isTimeFilter = name => name === 'since' || name === 'until'

/** Return the filters that [name, value] pairs describe. Throws an error that the user can read. */
export function createFilters(pairs) {
  const filters = new URLSearchParams()
  for (const [name, text] of pairs) {
    const value = isTimeFilter(name) ? parseTime(text.trim()) : text
    if (!FILTER_NAMES.includes(name))
      throw new Error(
        `“${name}:” is not one of by:, topic:, where:, since: and until:. ${QUOTING_HINT}`,
      )
    if (!text) throw new Error(`“${name}:” needs a value directly after the colon.`)
    if (!value)
      throw new Error(
        `“${text}” is not a time. Write 2026-12-22, 2026-12-22T14:30 or an age such as 7d.`,
      )
    if (name === 'where' && !splitCondition(value).length)
      throw new Error(`“${value}” is not a condition such as user.id=42 or status>=400.`)
    if (name !== 'where' && filters.get(name) === value) continue
    if (name !== 'where' && filters.has(name))
      throw new Error(`A search can have only one “${name}:”.`)
    filters.append(name, value)
  }
  if (Date.parse(filters.get('since')) >= Date.parse(filters.get('until')))
    throw new Error(
      'The time range is empty. It excludes “until”, which must be later than “since”.',
    )
  return filters
}

/** Parse the search field. Plain words form one phrase. Throws like `createFilters`. */
export function parseTerms(text) {
  const pairs = []
  const words = []
  for (const term of splitTerms(text)) {
    const [, prefix, value] = /^([-!]?[a-z][\w.]*):(?!\/\/)(.*)/is.exec(term) ?? []
    const name = filterName(prefix)
    if (name === 'where') addCondition(pairs, value)
    else if (FILTER_NAMES.includes(name)) pairs.push([name, unquote(value)])
    else if (isCondition(term) && !URL_PATTERN.test(term)) addCondition(pairs, term)
    else if (value)
      pairs.push([name, value]) // `createFilters` refuses it.
    else if (/^(AND|OR|NOT)$/.test(term))
      throw new Error(`“${term}” is not supported. ${OPERATOR_HINT} ${QUOTING_HINT}`)
    else if (/^\d\d:\d\d/.test(term) && isTimeFilter(pairs.at(-1)?.[0]))
      pairs.at(-1)[1] += ` ${term}`
    else words.push(unquote(term))
  }
  if (words.join('')) pairs.unshift(['contains', words.join(' ')])
  return createFilters(pairs)
}

/** Parse the form's conditions. A word without an operator belongs to the previous value. */
export function parseConditions(text) {
  const terms = []
  for (const term of splitTerms(text)) {
    if (!terms.length || isCondition(term) || isCondition(unquote(term))) terms.push(term)
    else terms.push(`${terms.pop()} ${term}`)
  }
  const pairs = []
  for (const term of terms) addCondition(pairs, term)
  return pairs
}

/** Return the text that `parseTerms` reads as `filters`. */
export function formatTerms(filters) {
  const unwritten = [...filters].filter(([name]) => name === 'where').map(([, value]) => value)
  const formatTerm = ([name, value]) => {
    if (name === 'contains') return quote(value)
    if (name === 'where') return formatConditions(unwritten.splice(0)).map(term => `where:${term}`)
    const text = isTimeFilter(name) ? formatShortTime(value).replace(/(?<=\d) (?=\d)/, 'T') : value
    return `${name}:${quoteIfNeeded(text)}`
  }
  return [...filters].flatMap(formatTerm).join(' ')
}

/** Return the parameters of a read as pairs, without the time range. */
export function readParameters(filters) {
  const pairs = [...filters].filter(([name]) => !isTimeFilter(name))
  return filters.has('contains') ? [...pairs, ['case', 'ignore']] : pairs
}

/** Return the command that prints the same lines as the NDJSON download. */
export function formatCommand(filters, url) {
  const words = [...filters].flatMap(([name, value]) => [`--${name}`, value])
  if (filters.has('contains')) words.push('--ignore-case')
  return ['replog', 'get', ...words, '--json', '--url', url].map(shellQuote).join(' ')
}
