// Reads the error by which a blocked consumer says that it keeps its own checkpoint.
//
// `replog.client.consumer.own_checkpoint` defines the format, and a test compares the two.

const PREFIX_PATTERN = /^(?:own checkpoint|checkpoint '([0-9a-f-]{0,24})'); /

/**
 * Return `{ rowValue, error }`, or null if the consumer reports no checkpoint. `rowValue` is its
 * value in `replog_checkpoints`, which can be empty, or null if it is stored elsewhere.
 */
export function parseOwnCheckpoint(lastError) {
  const match = PREFIX_PATTERN.exec(lastError)
  if (!match) return null
  return { rowValue: match[1] ?? null, error: lastError.slice(match[0].length) }
}

/** Return the SQL that skips an entry. Neither a name nor a `rowValue` can contain a quote. */
export const skipStatement = (name, id, rowValue) =>
  `UPDATE replog_checkpoints SET checkpoint = '${id}' ` +
  `WHERE consumer = '${name}' AND checkpoint = '${rowValue}';`
