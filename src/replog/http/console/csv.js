// Writes the table of the Entries view as CSV (RFC 4180) for a spreadsheet.

import { escapeControls } from './format.js'
import { fieldText, jsonTokens, withoutNeedlessEscapes } from './json.js'
import { columnLabels, formatRowTime } from './table.js'
import { zoneName } from './times.js'

const BYTE_ORDER_MARK = '\ufeff' // Without it, Excel does not read the file as UTF-8.
// Excel's limit is 32,767. The rest of a longer text would start a new row, perhaps as a formula.
const CELL_CHARS_MAX = 32_000
// Where the list separator is a semicolon, Excel ignores our quotes, so a cell can also start after
// a separator within the text.
const FORMULA_START_PATTERN = /^(?=[\t\r\n]|\s*[=+@＝＋＠－-])|(?<=[;\t\r\n])(?="*[=+@＝＋＠－-])/g
const NEGATIVE_NUMBER_PATTERN = /^-\d+(\.\d+)?(e[+-]?\d+)?$/i

/** Return the format of one download. Its `note` reports the cells that were cut so far. */
export function createCsvFormat(columns) {
  const zone = zoneName()
  const format = { extension: 'csv', type: 'text/csv', note: '' }
  const formatCell = value => {
    let text = escapeControls(String(value))
    if (!NEGATIVE_NUMBER_PATTERN.test(text)) text = text.replace(FORMULA_START_PATTERN, "'")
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
    const tokens = columns.length || message.includes('\\u') ? jsonTokens(message) : null
    const fields = columns.map(path => fieldText(tokens ?? [], path))
    const text = tokens ? withoutNeedlessEscapes(message) : message
    return formatRow([id, formatRowTime(time), by, topic, ...fields, text])
  }
  return format
}
