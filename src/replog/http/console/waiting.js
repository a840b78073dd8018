// Reads the errors by which a consumer marks deleted entries, and those that wait for a failed one.
//
// `replog.client.consumer.waiting` defines the format, and a test compares the two.

const LIST_FULL_PREFIX = 'the list is full; '
const WAITING_PATTERN = new RegExp(`^(${LIST_FULL_PREFIX})?waits for entry ([1-9][0-9]{0,15})$`)
export const FAILED_ENTRIES_MAX = 100
/** The error of a listed entry that the consumer has tried to read again, and no longer has. */
export const DELETED_ERROR = 'deleted from the log before it was delivered'

/** Return the id that an entry with this error waits for, or null if it has itself failed. */
export const parseWaiting = error => Number(WAITING_PATTERN.exec(error)?.[2]) || null

/** Return the ids in a consumer's `failed`, oldest first. */
export const failedIds = failed =>
  Object.keys(failed)
    .map(Number)
    .sort((a, b) => a - b)

/**
 * Divide a consumer's `failed` into groups of `{ id, error, waitingIds }`, oldest first.
 *
 * `id` is attempted next. Its error can still name an entry that has left the list.
 */
export function groupFailed(failed) {
  const roots = new Map()
  const groups = new Map()
  for (const id of failedIds(failed)) {
    const namedId = parseWaiting(failed[id])
    const root = namedId ? (roots.get(namedId) ?? namedId) : id
    roots.set(id, root)
    if (groups.has(root)) groups.get(root).waitingIds.push(id)
    else groups.set(root, { id, error: failed[id], waitingIds: [] })
  }
  return [...groups.values()]
}
