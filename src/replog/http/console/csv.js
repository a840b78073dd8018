// Writes the table of the Entries view as CSV (RFC 4180) for a spreadsheet.

import { escapeControls } from './format.js'
import { fieldText, jsonTokens, withoutNeedlessEscapes } from './json.js'
import { columnLabels, formatRowTime } from './table.js'
import { zoneName } from './times.js'

const BYTE_ORDER_MARK = '\ufeff' // Without it, Excel does not read the file as UTF-8.
// Excel's limit is 32,767. The rest of a longer text would start a new row, perhaps as a formula.
const CELL_CHARS_MAX = 32_000
// These are the rules of `spreadsheet_text` in `notary/verify.py`, which gives the reasons.
const SIGN = '[=+@＝＋＠－-]'
const NUMBER = String.raw`-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?`
const WORD = String.raw`\p{L}\p{N}_.`
const NO_FORMULA = String.raw`${NUMBER}(?:, ?${NUMBER})*[,\]} ]*(?:[;\r\n]|$)|[+@-][${WORD} ,:/@+-]*[${WORD}]"`
const FORMULA_AT_START_PATTERN = new RegExp(String.raw`^(?!${NUMBER}$)(?=\s*${SIGN})`)
const FORMULA_INSIDE_PATTERN = new RegExp(
  String.raw`[;\t\r\n](?: +(?==)|"*(?=${SIGN})(?!${NO_FORMULA}))`,
  'gu',
)

/** Return the format of one download. Its `note` reports the cells that were cut so far. */
export function createCsvFormat(columns) {
  const zone = zoneName()
  const format = { extension: 'csv', type: 'text/csv', note: '' }
  const formatCell = value => {
    let text = escapeControls(String(value))
    text = text.replace(FORMULA_AT_START_PATTERN, "'").replace(FORMULA_INSIDE_PATTERN, "$&'")
    if (text.length > CELL_CHARS_MAX) {
      text = `${text.slice(0, CELL_CHARS_MAX)}… [truncated]`
      format.note =
        'Cells that are too long for a spreadsheet end in [truncated]. NDJSON has the whole text.'
    }
    return `"${text.replaceAll('"', '""')}"`
  }
  const formatRow = cells => `${cells.map(formatCell).join(',')}\r\n`
  format.header = BYTE_ORDER_MARK + formatRow(columnLabels(columns))
  format.formatEntry = ({ id, time, by = '', topic = '', message }) => {
    if (zoneName() !== zone) throw new Error('The time zone was changed in the meantime.')
    const tokens = columns.length || /\\[u/]/.test(message) ? jsonTokens(message) : null
    const fields = columns.map(path => fieldText(tokens ?? [], path))
    const text = tokens ? withoutNeedlessEscapes(message) : message
    return formatRow([id, formatRowTime(time), by, topic, ...fields, text])
  }
  return format
}
