// The consumers, above the log: how far each is, and what it has set aside. Their places are marked in the log.

import { announce, cluster, count, find, make, may, newest, read, write } from './cluster.js'

const PAUSE_MS = 2000
const LISTED = 10

const strip = find('#consumers'), errors = find('p', strip)
const buttons = new Map()   // by the name of the consumer
let isBusy = false, askAt = 0, known = [], places = new Map(), chosen = null

/** Return the names of the consumers that have handled everything up to this entry, and no more. */
export const placesAt = id => places.get(id)?.join(', ') ?? ''

const lag = consumer => Math.max(0, newest() - consumer.handled_id)

export function drawConsumers() {
  look()
  const listed = known.toSorted((a, b) => lag(b) - lag(a)).slice(0, LISTED)
  for (const [name, button] of buttons) {
    if (listed.some(({ consumer }) => consumer === name) || strip.matches(':hover, :focus-within')) continue   // nothing moves under a hand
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
  const told = failures.map(([id, error]) => `Entry ${id}: ${error}`).join('\n') || `No entry has failed for ${chosen}.`
  write(errors, chosen ? told : '')
}

function choose(name) {
  chosen = name
  drawConsumers()
  if (name) announce(errors.textContent)
}

async function look() {
  if (isBusy || document.hidden || !may('read') || performance.now() < askAt) return
  isBusy = true
  known = await read('consumers') ?? known
  places = Map.groupBy(known, one => one.handled_id)
  for (const [id, here] of places) places.set(id, here.map(({ consumer }) => consumer))
  askAt = performance.now() + PAUSE_MS
  isBusy = false
}
