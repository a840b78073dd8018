// Reads JSON messages token by token. Parsed values would round large numbers, reorder keys and
// hide duplicate keys.

const TOKEN_PATTERN = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g
const DEPTH_MAX = 64

/**
 * Return the tokens of a JSON object or array, or null for any other message.
 *
 * kind: "key", "string", "literal" or "punctuation".
 * text: the token without needless escapes. space: the whitespace before it when it is indented.
 * path, value: the two sides of the `where` condition that matches a string or literal.
 */
export function jsonTokens(message) {
  if (!/^\s*[{[]/.test(message)) return null
  try {
    JSON.parse(message)
  } catch {
    return null
  }
  const tokens = []
  const keys = [] // the current key of each open object, and null for each open array
  for (const [source, string, colon] of message.matchAll(TOKEN_PATTERN)) {
    const value = string ? JSON.parse(string) : source
    const kind = colon
      ? 'key'
      : string
        ? 'string'
        : /^[\w-]/.test(source)
          ? 'literal'
          : 'punctuation'
    const isClosing = source === '}' || source === ']'
    if (isClosing) keys.pop()
    if (colon) keys[keys.length - 1] = value
    const previous = tokens.at(-1)
    const startsLine = isClosing || ['{', '[', ','].includes(previous?.text)
    const space = startsLine ? `\n${'  '.repeat(keys.length)}` : previous?.kind === 'key' ? ' ' : ''
    const text = string ? JSON.stringify(value) + (colon ? ':' : '') : source
    tokens.push({ kind, text, space, value, path: keys.filter(key => key !== null).join('.') })
    if (source === '{' || source === '[') keys.push(null)
    if (keys.length > DEPTH_MAX) return null
  }
  return tokens
}

/** Return valid JSON with "M\u00fcller" written as "Müller", and otherwise unchanged. */
export const withoutNeedlessEscapes = json =>
  json.replace(TOKEN_PATTERN, (source, string, colon = '') =>
    string ? JSON.stringify(JSON.parse(string)) + colon : source,
  )

export const isValue = token => token.kind === 'string' || token.kind === 'literal'

/** Return the values at or below `path`, separated by commas. */
export const fieldText = (tokens, path) =>
  tokens
    .filter(token => isValue(token) && `${token.path}.`.startsWith(`${path}.`))
    .map(token => token.value)
    .join(', ')
