// The offsets of time zones by their names, as a node has them (`query/zones.py`).

const ABBREVIATIONS_BY_OFFSET_H = [
  [-10, 'HST'],
  [-9, 'AKST'],
  [-8, 'PST AKDT'],
  [-7, 'PDT MST'],
  [-6, 'MDT'],
  [-5, 'EST CDT'],
  [-4, 'EDT'],
  [0, 'UTC GMT UT Z WET'],
  [1, 'CET MEZ WEST BST WAT'],
  [2, 'CEST MESZ EET SAST CAT'],
  [3, 'EEST MSK EAT'],
  [5, 'PKT'],
  [7, 'WIB'],
  [8, 'HKT SGT AWST WITA'],
  [9, 'JST KST'],
  [9.5, 'ACST'],
  [10, 'AEST'],
  [10.5, 'ACDT'],
  [11, 'AEDT'],
  [12, 'NZST'],
  [13, 'NZDT'],
]
const OFFSETS_MS = new Map(
  ABBREVIATIONS_BY_OFFSET_H.flatMap(([hours, names]) =>
    names.split(' ').map(name => [name, hours * 3_600_000]),
  ),
)
export const AMBIGUOUS_ABBREVIATIONS = new Set(
  'ADT AMT AST CST CT ECT ET GST IST MT PT SST'.split(' '),
)
const DAY_MS = 86_400_000

/** The format that names each zone's offset, or null if the browser does not know the zone. */
const formats = new Map()

function findFormat(timeZone) {
  if (!formats.has(timeZone))
    try {
      formats.set(timeZone, new Intl.DateTimeFormat('en', { timeZone, timeZoneName: 'longOffset' }))
    } catch {
      formats.set(timeZone, null)
    }
  return formats.get(timeZone)
}

function offsetAt(format, ms) {
  const [, sign, hours = 0, minutes = 0, seconds = 0] =
    /GMT([-+])(\d\d):(\d\d)(?::(\d\d))?/.exec(format.format(ms)) ?? []
  return (sign === '-' ? -1000 : 1000) * (3600 * hours + 60 * minutes + Number(seconds))
}

export const isZoneName = word =>
  OFFSETS_MS.has(word) ||
  AMBIGUOUS_ABBREVIATIONS.has(word) ||
  /^[A-Z]\w+\/[A-Z][-+/\w]+$/.test(word)

/** Return the offset of `CET` or `Europe/Berlin` at a local time, or undefined if it is not known. */
export function zoneOffsetMs(name, clockMs) {
  if (!name.includes('/')) return OFFSETS_MS.get(name)
  const format = findFormat(name)
  if (!format) return undefined
  // A local time that is repeated or skipped has the offset from before the change.
  const candidates = [clockMs - DAY_MS, clockMs + DAY_MS].map(ms => offsetAt(format, ms))
  return candidates.find(offset => offsetAt(format, clockMs - offset) === offset) ?? candidates[0]
}
