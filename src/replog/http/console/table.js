// The table of the Entries view.

import { linkTo, linkTogglingColumn } from './address.js'
import { formatField } from './conditions.js'
import { createElement, find } from './dom.js'
import { searchedFields } from './filters.js'
import { formatCount, formatOneLine } from './format.js'
import { fieldText, isValue, jsonTokens } from './json.js'
import { formatTime, zoneName } from './times.js'

const SHOWN_CELL_CHARS_MAX = 500
const STORED_COLUMN = 1
const CELL_FIELDS_MAX = 16
const SUMMARIZED_CHARS_MAX = 20_000 // Parsing a page of longer messages would block the browser.

const body = find('#log tbody')
let drawn = {}

export const columnLabels = columns => [
  'Id',
  `Stored (${zoneName()})`,
  'Author',
  'Topic',
  ...columns,
  'Message',
]
export const formatRowTime = time => formatTime(time).slice(0, -4)

/** Return the paths of the table's JSON columns: the chosen ones, after any other searched fields. */
export function shownColumns({ filters, columns }) {
  const searched = searchedFields(new URLSearchParams(filters))
  return [...new Set([...searched.filter(path => !columns.includes(path)), ...columns])]
}

/** Draw `entries`. If it is the same array as last time, only its new entries are added. */
export function drawTable(entries, address) {
  const { id } = address
  const columns = shownColumns(address)
  const labels = columnLabels(columns)
  const renderKey = String([...labels, ...address.columns]) // The rows' links have the columns.
  if (drawn.entries !== entries || drawn.renderKey !== renderKey) {
    if (drawn.entries !== entries) find('#log').scrollTop = 0
    drawn = { entries, renderKey }
    const headers = labels.map(label => createElement('th', {}, formatOneLine(label)))
    const searched = searchedFields(new URLSearchParams(address.filters))
    columns.forEach((path, index) => {
      if (!searched.includes(path))
        headers.at(index - columns.length - 1).append(createRemoveButton(path))
    })
    find('#log thead tr').replaceChildren(...headers)
    body.replaceChildren()
  }
  body.append(...entries.slice(body.rows.length).map(entry => createRow(entry, columns)))
  find('#log table').hidden = !entries.length
  classifyColumns(new URLSearchParams(address.filters).has('time'))
  // The table is a single tab stop, and the arrow keys move within it.
  const tabStop = rowOf(id) ?? body.rows[0]
  for (const row of body.rows) {
    row.ariaCurrent = row.entryId === id
    find('a', row).tabIndex = row === tabStop ? 0 : -1
  }
}

/**
 * Mark the columns that can leave their space to the message. An `unused` column has no value. A
 * `minor` one has the same value in each row, or has a time that the search does not use.
 */
function classifyColumns(hasTimeField) {
  const headers = [...find('#log thead tr').cells]
  for (const header of headers.slice(1, -1)) {
    if (find('button', header)) continue // The user has added this column.
    const cells = [...body.rows].map(row => row.cells[header.cellIndex])
    const texts = new Set(cells.map(cell => cell.textContent))
    const isUniform = texts.size === 1
    const isMinor = header.cellIndex === STORED_COLUMN ? hasTimeField : isUniform
    for (const cell of [header, ...cells]) {
      cell.classList.toggle('unused', isUniform && texts.has('') && !cells[0].matches('.field'))
      cell.classList.toggle('minor', isMinor)
    }
  }
}

const createRemoveButton = path =>
  createElement('button', {
    title: 'Remove this column',
    ariaLabel: `Remove the column ${path}`,
    onclick: () => location.assign(linkTogglingColumn(path)),
  })

const rowOf = id => [...body.rows].find(row => row.entryId === id)

/** Scroll to an entry's row, which the entry's panel would cover on a narrow screen. */
export const revealRow = id => rowOf(id)?.scrollIntoView({ block: 'nearest' })

function createRow({ id, time, by = '', topic = '', message }, columns) {
  const tokens =
    columns.length || message.length <= SUMMARIZED_CHARS_MAX ? jsonTokens(message) : null
  const fields = tokens?.filter(token => isValue(token) && !columns.includes(token.path))
  return createElement(
    'tr',
    { className: 'row', entryId: id },
    createElement('td', {}, createElement('a', { href: linkTo({ id }) }, formatCount(id))),
    createCell('', formatRowTime(time), 'stored '),
    createCell('', by, 'by:'),
    createCell('', topic, 'topic:'),
    ...columns.map(path => createCell('field', fieldText(tokens ?? [], path), `${path}=`)),
    fields?.length ? createSummary(fields) : createCell('message', message),
  )
}

/** A narrow screen has no column headings, and shows `label` before the text instead. */
function createCell(className, text, label = '') {
  const cell = createElement(
    'td',
    { className },
    formatOneLine(text.slice(0, SHOWN_CELL_CHARS_MAX)),
  )
  cell.dataset.label = formatOneLine(label)
  return cell
}

/** Return a cell that lists JSON fields in the form that the search field accepts. */
function createSummary(fields) {
  const parts = fields
    .slice(0, CELL_FIELDS_MAX)
    .map(({ path, value }) => formatField(path, value))
    .flatMap(([path, value]) => [
      createElement('bdi', { className: 'muted', dir: 'ltr' }, path),
      createElement('bdi', {}, value),
      ' ',
    ])
  return createElement(
    'td',
    { className: 'message' },
    ...parts,
    fields.length > CELL_FIELDS_MAX ? '…' : '',
  )
}

/** Deselect an entry, and return the focus to its row. */
export function deselect(id) {
  const row = rowOf(id)
  const target = row ? find('a', row) : find('#find')
  location.assign(linkTo({ id: null }))
  target.focus()
}

body.onclick = ({ target }) => {
  const row = target.closest('tr')
  const isSelectingText = !getSelection().isCollapsed && body.contains(getSelection().anchorNode)
  if (!row || target.matches('a') || isSelectingText) return
  find('a', row).focus({ preventScroll: true, focusVisible: false })
  find('a', row).click()
}

body.onkeydown = event => {
  const row = event.target.closest('tr')
  if (event.key === 'Escape') return deselect(row.entryId)
  const next = {
    ArrowUp: row.previousSibling,
    ArrowDown: row.nextSibling,
    Home: body.firstChild,
    End: body.lastChild,
  }[event.key]
  if (!next) return
  event.preventDefault()
  find('a', next).focus()
  location.replace(find('a', next).href) // Back should not revisit every row.
}
