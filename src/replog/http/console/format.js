// Formats numbers, durations and untrusted text for the page and for a shell.

// A terminal acts on pasted control characters, and a direction override shows "42" as "24".
const CONTROL_PATTERN = /(?!\n)[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu

/** Replace control characters with their JSON escapes, except for line breaks and tabs. */
export const escapeControls = text =>
  text.replace(CONTROL_PATTERN, control =>
    '\t\r'.includes(control)
      ? control
      : `\\u${control.charCodeAt(0).toString(16).padStart(4, '0')}`,
  )

export const formatOneLine = text => escapeControls(text).replaceAll('\n', ' ⏎ ')

/** Quote `text` as one word for a POSIX shell. */
export function shellQuote(text) {
  if (/^[\w-][\w.:/=-]*$/.test(text)) return text
  const printControl = control => {
    const escapes = [...new TextEncoder().encode(control)].map(byte => `\\${byte.toString(8)}`)
    return `'"$(printf '${escapes.join('')}')"'`
  }
  return `'${text.replaceAll("'", `'\\''`).replace(CONTROL_PATTERN, printControl)}'`
}

/** Return a `replog` command. After `--`, an argument such as "-x" is not taken for an option. */
export function replogCommand(subcommand, argument, options) {
  const words = argument.startsWith('-') ? [...options, '--', argument] : [argument, ...options]
  return ['replog', ...subcommand, ...words].map(String).map(shellQuote).join(' ')
}

/**
 * Format a number with thousands separators. Loading `Intl` would delay the first draw by 0.1 s.
 */
export const formatCount = number =>
  number == null ? '–' : String(number).replace(/\B(?=(\d{3})+$)/g, ',')
export const formatEntries = number => (number === 1 ? '1 entry' : `${formatCount(number)} entries`)

/** Format a size in decimal units, with two or three digits. */
export function formatBytes(bytes) {
  const units = ['B', 'KB', 'MB', 'GB', 'TB', 'PB']
  let size = bytes
  for (; size >= 999.5 && units.length > 1; units.shift()) size /= 1000
  return `${size.toFixed(size < 9.95 && units[0] !== 'B' ? 1 : 0)} ${units[0]}`
}

/** Format an age in its largest unit of which there are at least two. */
export function formatAge(ms) {
  const units = { days: 86_400e3, h: 3600e3, min: 60e3 }
  const [unit, unitMs] = Object.entries(units).find(([, size]) => ms >= 2 * size) ?? ['s', 1000]
  return `${formatCount(Math.floor(ms / unitMs))} ${unit}`
}

export function formatDuration(ms) {
  if (ms == null) return '–'
  if (ms < 0.95) return `${Math.max(0.1, ms).toFixed(1)} ms`
  if (ms < 999.5) return `${Math.round(ms)} ms`
  if (ms < 60e3) return `${(ms / 1000).toFixed(1)} s`
  if (ms < 3600e3) return `${Math.round(ms / 60e3)} min`
  return `${Math.round(ms / 3600e3)} h`
}
