// The list of consumers with their lag and failed entries. The log marks their offsets.

import { announce, cluster, count, find, make, may, newest, read, write } from './cluster.js'

const POLL_INTERVAL_MS = 2000
const LISTED = 10

const strip = find('#consumers'), errors = find('p', strip)
const buttons = new Map()   // by consumer name
let isBusy = false, askAt = 0, known = [], namesByOffset = new Map(), chosen = null

/** Return the names of the consumers whose offset is this id. */
export const consumersAt = id => namesByOffset.get(id)?.join(', ') ?? ''

const lag = consumer => Math.max(0, newest() - consumer.handled_id)

export function drawConsumers() {
  poll()
  const listed = known.toSorted((a, b) => lag(b) - lag(a)).slice(0, LISTED)
  for (const [name, button] of buttons) {
    if (listed.some(({ consumer }) => consumer === name) || strip.matches(':hover, :focus-within')) continue   // do not move buttons while the user points at them
    button.remove()
    buttons.delete(name)
  }
  for (const one of listed) {
    const name = one.consumer, failed = Object.keys(one.failed).length
    if (!buttons.has(name)) {
      const button = make('button', { className: 'quiet topic', title: name, onclick: () => choose(chosen === name ? null : name) },
        make('bdi', { textContent: name }), ' ', make('span', { className: 'muted' }))
      buttons.set(name, button)
      errors.before(button)
    }
    const button = buttons.get(name)
    write(button.lastChild, `${count(lag(one))}${failed ? `, ${count(failed)} failed` : ''}`)
    button.classList.toggle('failed', failed > 0)
    button.ariaPressed = chosen === name
  }
  strip.hidden = !buttons.size
  const failures = Object.entries(known.find(({ consumer }) => consumer === chosen)?.failed ?? {})
  const text = failures.map(([id, error]) => `Entry ${id}: ${error}`).join('\n') || `No entry has failed for ${chosen}.`
  write(errors, chosen ? text : '')
}

function choose(name) {
  chosen = name
  drawConsumers()
  if (name) announce(errors.textContent)
}

async function poll() {
  if (isBusy || document.hidden || !may('read') || performance.now() < askAt) return
  isBusy = true
  known = await read('consumers') ?? known
  namesByOffset = Map.groupBy(known, one => one.handled_id)
  for (const [id, here] of namesByOffset) namesByOffset.set(id, here.map(({ consumer }) => consumer))
  askAt = performance.now() + POLL_INTERVAL_MS
  isBusy = false
}
