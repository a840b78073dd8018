// Converts a search's filters to and from typed terms, a read's parameters and a command.
//
// Filters are `URLSearchParams` with the names that `GET /logs` uses. Only `where` can repeat, and
// the node takes a condition literally if it is given twice.

import { shellQuote } from './cluster.js'
import { formatShortTime, parseTime } from './times.js'

export const FILTER_NAMES = ['contains', 'where', 'by', 'topic', 'since', 'until']
const ALIASES = new Map([
  ['text', 'contains'],
  ['message', 'contains'],
  ['field', 'where'],
  ['author', 'by'],
])
const TERM_PATTERN = /(?:"(?:\\.|[^"\\])*"|\S)+/g
const QUOTING_HINT = 'To search for it as text, put it in double quotes.'

export const filterName = word => ALIASES.get(word?.toLowerCase()) ?? word?.toLowerCase()
export const isTimeFilter = name => name === 'since' || name === 'until'
export const isFieldPath = path => /^[^=]*[^=!<>]$/.test(path)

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
    if (name === 'where' && !(value.includes('=') && isFieldPath(value.split('=')[0])))
      throw new Error(
        `“${value}” is not supported. A field filter tests equality, as in user.id=42.`,
      )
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

function unquote(text) {
  if (!/^"(?:\\.|[^"\\])*"$/.test(text)) return text
  try {
    return JSON.parse(text)
  } catch {
    return text.slice(1, -1) // The backslashes are not escapes, as in a Windows path.
  }
}

/** Remove the quotes and spaces from a typed condition, such as `name = "Ann Lee"`. */
function parseCondition(text) {
  if (unquote(text) !== text) return unquote(text)
  return text.replace(/\s*=\s*(.*)/, (_, value) => `=${unquote(value)}`)
}

/** Parse the search field. Plain words form one phrase. Throws like `createFilters`. */
export function parseTerms(text) {
  const pairs = []
  const words = []
  for (const term of text.match(TERM_PATTERN) ?? []) {
    const [, prefix, value] = /^([-!]?[a-z][\w.]*):(?!\/\/)(.*)/i.exec(term) ?? []
    const name = filterName(prefix)
    if (name === 'where') pairs.push([name, parseCondition(value)])
    else if (value || FILTER_NAMES.includes(name)) pairs.push([name, unquote(value)])
    else if (/^[\p{L}_@][\p{L}\w.-]*(!?=|[<>])/u.test(term))
      pairs.push(['where', parseCondition(term)])
    else if (/^(AND|OR|NOT|[!=<>]?=|[<>])$/.test(term))
      throw new Error(`“${term}” is not supported as a separate word. ${QUOTING_HINT}`)
    else if (/^\d\d:\d\d/.test(term) && isTimeFilter(pairs.at(-1)?.[0]))
      pairs.at(-1)[1] += ` ${term}`
    else words.push(unquote(term))
  }
  if (words.join('')) pairs.unshift(['contains', words.join(' ')])
  return createFilters(pairs)
}

/** Parse a list of conditions. A word without an operator belongs to the previous value. */
export function parseConditions(text) {
  const conditions = []
  for (const term of text.match(TERM_PATTERN) ?? []) {
    if (!conditions.length || /^[^!=<>]+!?[=<>]/.test(term)) conditions.push(term)
    else conditions.push(`${conditions.pop()} ${term}`)
  }
  return conditions.map(parseCondition)
}

export const quoteIfNeeded = text => (/[\s"]/.test(text) ? JSON.stringify(text) : text)

/** Return the text that `parseTerms` reads as `filters`. */
export function formatTerms(filters) {
  const formatTerm = ([name, value]) => {
    if (name === 'contains') return JSON.stringify(value)
    const text = isTimeFilter(name) ? formatShortTime(value).replace(/(?<=\d) (?=\d)/, 'T') : value
    return `${name}:${quoteIfNeeded(text)}`
  }
  return [...filters].map(formatTerm).join(' ')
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
