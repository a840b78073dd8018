// Shows the most frequent values of each column that the user has added. A click searches for one.

import { linkWithFilters } from './address.js'
import { filtersForField, formatField, sentPath } from './conditions.js'
import { createElement, drawList, find, replaceLinks } from './dom.js'
import { formatCount, formatEntries, formatOneLine } from './format.js'
import { isValue, jsonTokens } from './json.js'

const VALUES_MAX = 10
const SHOWN_VALUE_CHARS_MAX = 60

const list = find('#values')

/** Return the filters that find the value of a group, or none if no search can. */
function filtersForGroup(path, { kind, value }) {
  const filters = filtersForField(path, value, false, kind === 'string')
  const isEquality = filters[0]?.[1] === `${sentPath(path)}=${value}`
  return isEquality ? filters : []
}

export class FrequentValues {
  #filters
  #scan
  #paths = []
  #counts = new Map() // by path: the `controller` of the request, and then a `result` or an `error`

  constructor(filters, scan) {
    this.#filters = filters
    this.#scan = scan
  }

  /** Show the values at `paths`. Those that are not known yet are counted if it `mayCount`. */
  show(paths, mayCount) {
    this.#paths = paths.filter(path => /^[^=]+$/.test(path)) // A request cannot name other paths.
    for (const [path, { controller }] of this.#counts) {
      if (paths.includes(path)) continue
      controller.abort()
      this.#counts.delete(path)
    }
    if (mayCount) for (const path of this.#paths) if (!this.#counts.has(path)) this.#count(path)
    this.#draw()
  }

  async #count(path) {
    const count = { controller: new AbortController() }
    const { signal } = count.controller
    this.#counts.set(path, count)
    try {
      const grouping = { field: sentPath(path), limit: VALUES_MAX }
      count.result = await this.#scan.countAll(grouping, signal)
    } catch (error) {
      count.error = error
    }
    if (!signal.aborted) this.#draw()
  }

  #draw() {
    list.hidden = !this.#paths.length
    drawList(list, this.#paths, {
      key: path => path,
      create: () => createElement('li'),
      draw: (item, path) => {
        const heading = createElement('b', {}, formatOneLine(path))
        replaceLinks(item, [heading, ...this.#createParts(path)])
      },
    })
  }

  #createParts(path) {
    const { result, error } = this.#counts.get(path) ?? {}
    const note = text => createElement('span', { className: 'muted' }, text)
    if (error) return this.#createFailure(path, error)
    if (!result) return [note(this.#counts.has(path) ? 'Counting …' : 'Waiting for the search …')]
    const { groups, distinct, missing } = result.body
    // Parsing would round a long number.
    const tokens = jsonTokens(result.text).filter(isValue)
    const values = tokens.filter(token => token.path === 'groups.value')
    const parts = groups.map(({ count }, index) => this.#createValue(path, values[index], count))
    if (distinct > groups.length)
      parts.push(note(`and ${formatCount(distinct - groups.length)} more`))
    if (missing) parts.push(note(`${formatEntries(missing)} with an object or no value`))
    return parts.length ? parts : [note('No entries')]
  }

  #createFailure(path, error) {
    const onclick = () => {
      this.#count(path)
      this.#draw()
    }
    return [
      createElement('span', { className: 'error' }, `Counting failed. ${error.message}`),
      createElement('button', { className: 'quiet', onclick }, 'Count again'),
    ]
  }

  #createValue(path, token, count) {
    const [, text] = formatField(path, token.value, SHOWN_VALUE_CHARS_MAX)
    const children = [createElement('bdi', {}, text), ` ${formatCount(count)}`]
    const filters = filtersForGroup(path, token)
    // A link would replace the search's own condition, which may allow fewer spellings.
    const isSearched = this.#filters.getAll('where').includes(filters[0]?.[1])
    if (!filters.length || isSearched) return createElement('span', {}, ...children)
    const title = 'Search for this value' // A search finds 100 and "100", which are two groups.
    return createElement('a', { href: linkWithFilters(filters), title }, ...children)
  }
}
