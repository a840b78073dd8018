// Saves all matches of a search as a file.

import { announce, createElement, find, setText } from './dom.js'
import { formatTerms } from './filters.js'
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

/** The latest download's `filters`, its `text` for the user, and whether it `hasFailed`, or null. */
let report = null
let shownFilters = null
let downloadController = null

/**
 * Draw the status beside the search for `filters`. A download continues in the background, so its
 * progress and its failure also appear beside other searches, where they name their own.
 */
export function drawDownloadStatus(filters) {
  shownFilters = filters
  if (!downloadController && !report?.hasFailed) report = null
  drawReport()
}

function drawReport() {
  const status = find('#download-status')
  const isOwn = !report?.filters || String(report.filters) === String(shownFilters)
  const isShown = report && (isOwn || downloadController || report.hasFailed)
  status.classList.toggle('error', Boolean(report?.hasFailed))
  status.replaceChildren()
  if (!isShown) return
  status.append(report.text)
  if (!isOwn) status.append(` Its search: ${formatTerms(report.filters) || 'all entries'}`)
  if (report.hasFailed)
    status.append(' ', createElement('button', { className: 'quiet', onclick: dismiss }, 'Dismiss'))
}

function dismiss() {
  report = null
  drawReport()
  find('#download').focus()
}

export const hasUnsavedDownload = () => Boolean(downloadController || report?.hasFailed)

/** Report a download that another node's page has not saved. */
export function warnOfUnsavedDownload() {
  const text = 'The download failed, and no file was saved. The node became unreachable.'
  report = { text, hasFailed: true }
}

/**
 * Save all matches, oldest first, or cancel the download that `button` has started. No file is
 * saved unless the whole range was read.
 */
export async function toggleDownload(button, filters, format) {
  if (downloadController) return downloadController.abort()
  const label = button.textContent
  const otherButton = find(`.download:not(#${button.id})`)
  const scan = new Scan(filters, DOWNLOAD_PAGE_SIZE)
  const { signal } = (downloadController = new AbortController())
  const parts = [] // blobs, which a browser can move to disk
  let count = 0
  report = { filters }
  setText(button, 'Cancel download')
  otherButton.disabled = true
  try {
    while (!scan.isComplete) {
      report.text = `Downloading: ${formatEntries(count)}, ${scan.percentSearched}% searched …`
      drawReport()
      const entries = (await scan.step(signal)).reverse()
      parts.unshift(await createBlob([entries.map(format.formatEntry).join('')]))
      count += entries.length
    }
    const gaps = scan.describeGaps()
    const name = `replog-${scan.firstId}-${scan.lastId}${gaps ? '-incomplete' : ''}.${format.extension}`
    saveFile(name, await createBlob([format.header, ...parts], format.type))
    report.text = `Downloaded ${formatEntries(count)} as ${name}. ${gaps} ${format.note}`
  } catch (error) {
    report.hasFailed = !signal.aborted
    report.text = signal.aborted
      ? 'The download was cancelled, and no file was saved.'
      : `The download failed, and no file was saved. ${error.message}`
  }
  downloadController = null
  drawReport()
  setText(button, label)
  otherButton.disabled = false
  announce(report.text)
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
