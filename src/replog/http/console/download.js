// Saves all matches of a search as a file.

import { announce, createElement, find, setText } from './dom.js'
import { formatEntries } from './format.js'
import { Scan } from './scan.js'

const DOWNLOAD_PAGE_SIZE = 1000
const DOWNLOAD_URL_TTL_MS = 60_000

export const NDJSON_FORMAT = {
  extension: 'ndjson',
  type: 'application/x-ndjson',
  header: '',
  note: '',
  formatEntry: entry => `${JSON.stringify(entry)}\n`,
}

let downloadController = null

/** A download continues in the background, so its failure stays until the next download. */
export function clearDownloadStatus() {
  if (!downloadController) find('#download-status:not(.error)')?.replaceChildren()
}

/**
 * Save all matches, oldest first, or cancel the download that `button` has started. No file is
 * saved unless the whole range was read.
 */
export async function toggleDownload(button, filters, format) {
  if (downloadController) return downloadController.abort()
  const label = button.textContent
  const otherButton = find(`.download:not(#${button.id})`)
  const status = find('#download-status')
  const scan = new Scan(filters, DOWNLOAD_PAGE_SIZE)
  const { signal } = (downloadController = new AbortController())
  const parts = [] // blobs, which a browser can move to disk
  let count = 0
  status.className = ''
  setText(button, 'Cancel download')
  otherButton.disabled = true
  try {
    while (!scan.isComplete) {
      setText(status, `Downloading: ${formatEntries(count)}, ${scan.percentSearched}% searched …`)
      const entries = (await scan.step(signal)).reverse()
      parts.unshift(await createBlob([entries.map(format.formatEntry).join('')]))
      count += entries.length
    }
    const name = `replog-${scan.firstId}-${scan.lastId}${scan.isStale ? '-incomplete' : ''}.${format.extension}`
    saveFile(name, await createBlob([format.header, ...parts], format.type))
    const notes = `${scan.describeGaps()} ${format.note}`
    setText(status, `Downloaded ${formatEntries(count)} as ${name}. ${notes}`)
  } catch (error) {
    status.className = signal.aborted ? '' : 'error'
    setText(
      status,
      signal.aborted
        ? 'The download was cancelled, and no file was saved.'
        : `The download failed, and no file was saved. ${error.message}`,
    )
  }
  downloadController = null
  setText(button, label)
  otherButton.disabled = false
  announce(status.textContent)
}

async function createBlob(parts, type) {
  const blob = new Blob(parts, { type })
  try {
    await blob.slice(-1).text() // A blob that exceeds the browser's quota fails only when it is read.
  } catch {
    throw new Error('It is too large for this browser. Use the command below the table.')
  }
  return blob
}

function saveFile(name, blob) {
  const href = URL.createObjectURL(blob)
  createElement('a', { href, download: name }).click()
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_URL_TTL_MS)
}
