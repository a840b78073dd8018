// Explains a search that found nothing, and suggests another.
//
// The hints depend only on the filters, because testing a guess could scan the whole log again.
// A hint has a `reason`, and may have a `replacement` for its filter.

import { createElement, escapeControls } from './cluster.js'
import { linkTo } from './address.js'
import { longest, splitCondition } from './conditions.js'
import { createFilters, FILTER_NAMES, filterName, formatTerms } from './filters.js'

const WILDCARD_PATTERN = /\.?\*|%/
const AND_PATTERN = /(?<!\s)\s+(?:and|&&)(?:\s+(?=[^\s=]+\s*[=<>])|$)/i
const QUOTED_PATTERN = /^['"‘“](.+)['"’”]$/
// A node may refuse a replacement of another form.
const VALID_PATTERNS = { where: /^@?[\p{L}\w][\p{L}\w.@-]*(?:[!^|]?=|[<>])/u, topic: /^[^*]*\*?$/ }

const isValid = ([name, value]) => VALID_PATTERNS[name]?.test(value) ?? true
const hasCase = text => text.toLowerCase() !== text.toUpperCase()
const splitAtAnd = ([name, value]) =>
  (name === 'where' ? value.split(AND_PATTERN) : [value]).filter(Boolean).map(part => [name, part])

/** Return paragraphs that name the evident mistakes, or else the filters that may be too strict. */
export function createHints(filters) {
  const pairs = [...filters].flatMap(splitAtAnd)
  const findAnd = ([name, value]) =>
    filters.getAll(name).includes(value)
      ? null
      : { reason: 'AND was read as part of a field filter.', replacement: [name, value] }
  let hints = pairs.map(pair => findMistake(pair) ?? findAnd(pair))
  if (!hints.some(Boolean))
    hints = pairs.map(pair => findConflict(pair, pairs) ?? findStrictness(pair))
  const reasons = new Set(hints.filter(Boolean).map(({ reason }) => escapeControls(reason)))
  const paragraphs = [...reasons].map(reason => createElement('p', {}, reason))
  const replacements = hints.map(hint => hint?.replacement).filter(Boolean)
  if (!replacements.length || !replacements.every(isValid)) return paragraphs
  try {
    const changed = pairs.map((pair, index) => hints[index]?.replacement ?? pair)
    // The page may have added a limited token's topic, which gives way to the one that was meant.
    const topic = replacements.find(([name]) => name === 'topic')
    const meant = createFilters(changed.map(pair => (topic && pair[0] === 'topic' ? topic : pair)))
    const href = linkTo({ filters: meant, id: null })
    const link = createElement('a', { href }, escapeControls(formatTerms(meant)))
    return [...paragraphs, createElement('p', {}, 'Try ', link)]
  } catch {
    return paragraphs // The replacements are not a valid search, as when two of them are phrases.
  }
}

function findConflict([name, value], pairs) {
  const [path, operator, operand] = splitCondition(value)
  const isRival = ([other, text]) => other === name && text !== value && text.startsWith(`${path}=`)
  if (name !== 'where' || operator !== '=' || !pairs.some(isRival)) return null
  return {
    reason: `Every filter must hold. For any of several values, write “${path}|=”.`,
    replacement: [name, `${path}|=${operand}`],
  }
}

function findMistake([name, value]) {
  const [, word, operator, operand] = /^(?!\d)([\p{L}\w.@-]+)([:=])=*(\S.*)$/u.exec(value) ?? []
  if (word && (name === 'where' || name === 'contains')) {
    const meant = filterName(word)
    const subject = name === 'where' ? `a JSON field named “${word}”` : 'text'
    if (FILTER_NAMES.includes(meant))
      return {
        reason: `“${value}” was read as ${subject}. The filter is written “${meant}:”.`,
        replacement: [meant, operand.replace(QUOTED_PATTERN, '$1')],
      }
    if (name === 'contains' && !operand.startsWith('//'))
      return {
        reason: `“${value}” was read as text, but “${word}${operator}” may be a JSON field.`,
        replacement: ['where', `${word}=${operand}`],
      }
  }
  const [path = '', typedOperator, text = value] = name === 'where' ? splitCondition(value) : []
  const [, sign, bound] = (typedOperator === '=' && /^([!<>])([^=]+)$/.exec(text)) || []
  if (sign)
    return {
      reason: `In “${value}”, ${sign} is part of the value. The operator is written “${sign}=”.`,
      replacement: [name, `${path}${sign}=${bound}`],
    }
  const [prefix, ...rest] = text.split(/[*%]/)
  if (/^\^?=$/.test(typedOperator) && rest.length === 1 && !rest[0])
    return {
      reason: 'A field has no wildcards, but “^=” finds the values that have a prefix.',
      replacement: [name, `${path}^=${prefix}`],
    }
  if (name !== 'topic' && WILDCARD_PATTERN.test(text)) {
    const part = longest(text.split(WILDCARD_PATTERN)) || path.split('.').at(-1)
    return {
      reason: `Only a topic can have a wildcard. In “${value}”, * and % match only themselves.`,
      replacement: part && name !== 'by' ? ['contains', part] : null,
    }
  }
  const quoted = QUOTED_PATTERN.exec(value)
  return (
    quoted && { reason: `The quotes in ${value} were included.`, replacement: [name, quoted[1]] }
  )
}

function findStrictness([name, value]) {
  const words = value.trim().split(/\s+/)
  if (name === 'contains' && words.length > 1)
    return {
      reason: 'The words must occur as one phrase, in this order.',
      replacement: [name, longest(words)],
    }
  if (name === 'contains') return { reason: 'Text is found in messages, not in authors or topics.' }
  if (name === 'where') {
    const [, operator, text = ''] = splitCondition(value)
    if (/[<>]/.test(operator))
      return {
        reason:
          'A range needs the whole path. A number as its bound finds only numbers, so write a year as 2026-01-01.',
      }
    if (operator === '!=') return null
    if (operator === '^=')
      return { reason: 'A prefix needs the whole path, in the same letter case.' }
    return {
      reason: 'A field needs its whole path and its whole value, in the same letter case.',
      replacement: hasCase(text) ? ['contains', text] : null,
    }
  }
  const reason = {
    by: 'An author is the name of the token that appended the entry, in the same letter case.',
    topic: 'A topic needs its whole name, or a prefix followed by *, in the same letter case.',
  }[name]
  const lowercase = value.toLowerCase()
  return reason && { reason, replacement: lowercase === value ? null : [name, lowercase] }
}
