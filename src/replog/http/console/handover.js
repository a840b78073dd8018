// Moves to another node's console, and takes the user's work along.
//
// Two nodes share no storage in the browser, so the work travels in the address. Anyone can write
// such a link, so it holds flags instead of the texts of warnings, and it never starts an action.

import { restoreAppend, saveAppend } from './append.js'
import { otherConsoles } from './cluster.js'
import { find } from './dom.js'
import { hasUnsavedDownload, warnOfUnsavedDownload } from './download.js'
import { isChangeUnconfirmed, warnOfUnconfirmed } from './outcome.js'
import { storedToken } from './requests.js'

const PREFIX = '#handover='
const FIELDS = ['#message', '#topic', '#timeout', '#key', '#find', '#consumer-name']
const LINK_CHARS_MAX = 1_000_000 // Firefox refuses longer addresses.
const PROBE_TIMEOUT_MS = 1000

/** The texts that have come from another node's page, until they are in their fields. */
let receivedTexts = {}

/** Return a link to the console at `url` that restores this page, or null if it is too long. */
export function linkWithWork(url) {
  const edited = FIELDS.filter(field => find(field).value !== find(field).defaultValue)
  const work = {
    address: location.hash,
    texts: Object.fromEntries(edited.map(field => [field, find(field).value])),
    append: saveAppend(),
    isUnconfirmed: isChangeUnconfirmed(),
    isUnsaved: hasUnsavedDownload(),
  }
  const link = `${url}/console${PREFIX}${encodeURIComponent(JSON.stringify(work))}`
  return link.length <= LINK_CHARS_MAX ? link : null
}

/** Go to the first node that responds, unless the user would have to enter the token again. */
export async function switchNode() {
  if (storedToken()) return
  for (const { url } of otherConsoles()) {
    const options = { mode: 'no-cors', signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) }
    const response = await fetch(`${url}/livez`, options).catch(() => null)
    const link = response && linkWithWork(url)
    if (link) return location.replace(link)
  }
}

/** Take the work from this page's address, if it has any. Call this before the first draw. */
export function receiveWork() {
  if (!location.hash.startsWith(PREFIX)) return
  const encoded = location.hash.slice(PREFIX.length)
  const url = new URL(location)
  url.hash = ''
  try {
    const work = JSON.parse(decodeURIComponent(encoded))
    const { address, texts, append, isUnconfirmed, isUnsaved } = work
    url.hash = address
    receivedTexts = { ...texts }
    restoreAppend(append)
    if (isUnconfirmed) warnOfUnconfirmed()
    if (isUnsaved) warnOfUnsavedDownload()
  } catch {
    // The link was cut off, so the page starts empty.
  }
  history.replaceState(null, '', url)
}

/**
 * Fill the fields, after the first view has reset them. None gets the focus: keys were lost while
 * the page loaded, and Enter would append a message without them.
 */
export function fillReceivedTexts() {
  for (const field of FIELDS) if (field in receivedTexts) find(field).value = receivedTexts[field]
  receivedTexts = {}
}
