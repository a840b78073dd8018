// Keeps the page's state in the address, as in `#entries?by=shop&column=user.id&id=17`.
//
// Controls change only the address, and the page is drawn from it. Links, reloading and Back
// therefore need no code of their own.

/** Return the view, the unchecked filter pairs, the extra columns and the selected id. */
export function readAddress() {
  const [, view, query] = /^#?([^?]*)(.*)/.exec(location.hash)
  const parameters = new URLSearchParams(query)
  return {
    view,
    filters: [...parameters].filter(([name]) => name !== 'column' && name !== 'id'),
    columns: parameters.getAll('column'),
    id: Number(parameters.get('id')) || null,
  }
}

/** Return a link to the Entries view, with `changes` applied to the current state. */
export function linkTo(changes) {
  const { filters, columns, id } = { ...readAddress(), ...changes }
  const query = new URLSearchParams([...filters, ...columns.map(path => ['column', path])])
  if (id) query.set('id', id)
  return `#entries?${query}`.replace(/\?$/, '')
}

/** Return a link that narrows the current search with the filter pairs `added`. */
export function linkWithFilters(added) {
  const isReplaced = ([name, value]) =>
    added.some(pair => pair[0] === name && (name !== 'where' || pair[1] === value))
  return linkTo({ filters: [...readAddress().filters.filter(pair => !isReplaced(pair)), ...added] })
}

/** Return the filter pairs of a period. Either end may be missing. */
export const periodFilters = (since, until) =>
  Object.entries({ since, until }).filter(([, time]) => time)

const filtersExcept = (...names) => readAddress().filters.filter(([name]) => !names.includes(name))

export const linkWithPeriod = (since, until) =>
  linkTo({
    filters: [...filtersExcept('since', 'until'), ...periodFilters(since, until)],
    id: null,
  })

/** Return a link whose period applies to a JSON field or, without a path, to the time of storage. */
export const linkWithTimeField = path =>
  linkTo({ filters: [...filtersExcept('time'), ...(path ? [['time', path]] : [])] })

export function linkTogglingColumn(path) {
  const { columns } = readAddress()
  return linkTo({
    columns: columns.includes(path) ? columns.filter(other => other !== path) : [...columns, path],
  })
}

export const absoluteLink = link => location.origin + location.pathname + link

/** Return the URL by which this browser reaches the node, for the option `--url` of a command. */
export const nodeUrl = () => absoluteLink('').replace(/\/console\/?$/, '')
