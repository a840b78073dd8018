// The lesson's page: animates the frames that `replog up --lab` streams.

const find = selector => document.querySelector(selector)
const picture = find('#picture')
const isStill = matchMedia('(prefers-reduced-motion: reduce)')
const FLIGHT_MS = 1000, REST_MS = 450, SLOWER = 3
const CLIENT_COLUMNS = 1.1   // width of the client, in node columns
const CAUSES = new Set(['ask', 'stands'])   // these frames are drawn before their messages are animated

/**
 * hello: the scene titles, whether this page is the presenter's, and the URL for viewers.
 * now: the caption and the state of the controls.
 * moments: the frames of the current step. `onFrames` is called when more arrive.
 * shown: the current picture. `bottom` is the lowest entry id that it displays.
 */
let hello = { scenes: [] }, now = {}, moments = [], shown = null, bottom = null, onFrames = () => {}, playing = null

const source = new EventSource('watch')
source.addEventListener('hello', ({ data }) => {
  hello = JSON.parse(data)
  find('#phones').hidden = !hello.room
  find('#address').textContent = hello.room.replace(/^http:..|.$/g, '')
  find('#code').src = hello.room_code
})
source.onmessage = ({ data }) => {
  const told = JSON.parse(data)
  if (told.begins) {   // a step starts or is replayed
    if (told.now.scene !== now.scene || !told.now.step) bottom = null
    moments = []
  }
  now = told.now
  moments.push(...told.moments ?? [])
  drawControls()
  if (told.begins) play(told.begins)
  onFrames()
}
source.onerror = () => { say('replog up has stopped. This page reconnects when it runs again.') }

// ---- playing --------------------------------------------------------------------------------

async function play(first) {
  const run = playing = {}   // a unique token: an earlier playback stops when it sees a different one
  draw(first)
  for (let next = 0; ; next++) {
    while (run === playing && next >= moments.length) await new Promise(done => { onFrames = done })
    if (run !== playing) return
    const { kind, picture } = moments[next]
    if (CAUSES.has(kind)) draw(picture)
    await fly(picture.flights, run)
    if (run !== playing) return
    draw(picture)
    await wait(REST_MS, run)
  }
}

/** Wait for `ms` of playback time, which respects pause and slow motion. `at` receives the progress from 0 to 1. */
async function wait(ms, run, at = () => {}) {
  let gone = 0, before = performance.now()
  at(0)
  while (gone < ms && run === playing) {
    await new Promise(done => { requestAnimationFrame(done) })
    const moment = performance.now()
    if (!now.is_paused) gone += (moment - before) / (now.is_slow ? SLOWER : 1)
    before = moment
    at(Math.min(1, gone / ms))
  }
}

async function fly(flights, run) {
  if (!flights.length) return
  const tokens = flights.map(({ from, to, kind, text }) => {
    const size = measure().text, label = text || { yes: '✓', lost: '✓' }[kind] || kind
    const width = size * (0.62 * label.length + 1)
    const token = make('g', { class: `token ${kind}` },
      make('rect', { x: -width / 2, y: -size * 0.8, width, height: size * 1.6, rx: size * (kind === 'entry' ? 0.2 : 0.8) }),
      make('text', { 'font-size': size }, label))
    const way = make('path', { d: arc(from, to), class: 'arc' })
    picture.append(way, token)
    return { token, way, length: way.getTotalLength(), end: kind === 'lost' ? 0.5 : 1 }
  })
  const ease = part => part * part * (3 - 2 * part)
  await wait(FLIGHT_MS, run, part => {
    for (const { token, way, length, end } of tokens) {
      const { x, y } = way.getPointAtLength(length * (isStill.matches ? 0.5 : ease(part) * end))
      token.setAttribute('transform', `translate(${x.toFixed(1)} ${y.toFixed(1)})`)
    }
  })
  for (const { token, end } of tokens) if (end < 1) cross(token, measure().text * 0.9)
  if (tokens.some(({ end }) => end < 1)) await wait(FLIGHT_MS, run)
  for (const { token, way } of tokens) { token.remove(); way.remove() }
}

// ---- drawing --------------------------------------------------------------------------------

const make = (tag, attributes = {}, ...children) => {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag)
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value)
  element.append(...children)
  return element
}

function cross(place, size) {
  place.append(make('path', { d: `M${-size},${-size}L${size},${size}M${size},${-size}L${-size},${size}`, class: 'cross' }))
}

function measure() {
  const width = picture.clientWidth, height = picture.clientHeight
  const column = width / (shown.nodes.length + CLIENT_COLUMNS)
  const text = Math.min(height * 0.06, column * 0.122), radius = Math.min(column * 0.17, height * 0.078)
  const head = Math.min(height * 0.17, column) + radius, row = text * 1.5, rows = head + radius + text * 2.85
  return { width, column, text, radius, head, row, rows, fit: Math.max(2, Math.floor((height - rows - text) / row)) }
}

function place(name) {
  const { column } = measure(), index = shown.nodes.findIndex(node => node.name === name)
  return index < 0 ? column * CLIENT_COLUMNS / 2 : column * (CLIENT_COLUMNS + index + 0.5)
}

/** Return the SVG path of an arc between the tops of two nodes. */
function arc(from, to) {
  const { head, radius, width } = measure(), a = place(from), b = place(to), y = head - radius - 4
  const rise = Math.min(y * 1.15, 40 + y * 1.3 * Math.abs(a - b) / width * 1.6)
  return `M${a},${y}C${a},${y - rise} ${b},${y - rise} ${b},${y}`
}

function draw(told) {
  shown = told
  const { column, text, radius, head, row, rows, fit } = measure()
  picture.style.setProperty('--pen', `${Math.max(1.2, text * 0.085)}px`)
  const tops = told.nodes.map(node => node.log.at(-1)?.[0] ?? 0), top = Math.max(...tops)
  bottom ??= Math.max(1, top - Math.max(1, fit - 3) + 1)   // leave room for the scene's entries, so that rows do not shift
  bottom = Math.max(bottom, top - fit + 1)
  const parts = arcs(told)
  for (const node of told.nodes) {
    const kind = node.is_up ? node.role : 'down'
    const group = make('g', { class: kind, transform: `translate(${place(node.name)} 0)` },
      make('circle', { class: 'head', cy: head, r: radius }, make('title', {}, `Port ${node.port}`)),
      make('text', { y: head, 'font-size': radius * 1.15 }, node.name),
      make('text', { y: head + radius + text, 'font-size': text, class: 'role bold' }, roleOf(node)),
      make('text', { y: head + radius + text * 2.1, 'font-size': text * 0.9, class: 'epoch' }, `epoch ${node.epoch}`))
    if (!node.is_up) {
      const mark = make('g', { transform: `translate(${radius * 0.78} ${head - radius * 0.78})` })
      cross(mark, radius * 0.3)
      group.append(mark)
    }
    for (const [id, message, how, epoch] of node.log) {
      if (id < bottom) continue
      const width = column - Math.min(28, column * 0.1), y = rows + (id - bottom) * row
      group.append(make('g', { class: `entry ${['coming', 'open', ''][how]}` },
        make('rect', { x: -width / 2, y: y + row * 0.05, width, height: row * 0.88, rx: row * 0.12 }),
        make('text', { x: -width / 2 + text * 0.3, y: y + row * 0.51, 'font-size': text, class: 'left' }, `${id} ${message}`),
        make('text', { x: width / 2 - text * 0.25, y: y + row * 0.51, 'font-size': text * 0.72, class: 'right bold' }, epoch ? `e${epoch}` : '')))
    }
    parts.push(group)
  }
  parts.push(client(told))
  picture.replaceChildren(...parts)
  picture.setAttribute('aria-label', told.nodes.map(node => `${node.name}: ${roleOf(node)}, epoch ${node.epoch}, ${node.log.length ? `last entry ${node.log.at(-1)[0]}` : 'empty'}`).join('. '))
}

const roleOf = node => !node.is_up ? 'down' : node.late_s ? `${node.late_s} s delay` : node.role

function client(told) {
  const { column, text, radius, head } = measure(), width = Math.min(column * 0.74, radius * 3.4)
  const group = make('g', { class: 'client', transform: `translate(${place('client')} 0)` },
    make('rect', { class: 'head', x: -width / 2, y: head - radius * 0.8, width, height: radius * 1.6, rx: radius * 0.2 }),
    make('text', { y: head, 'font-size': text }, 'client'))
  told.client.forEach(({ text: what, at, options, answer, state }, line) => {
    const y = head + radius + text * (1 + line * 2.7), x = -column * CLIENT_COLUMNS / 2
    group.append(
      make('text', { x, y, 'font-size': text * 0.8, class: 'left bold' }, `${what} → ${at}`),
      make('text', { x, y: y + text * 1.1, 'font-size': text * 0.8, class: `left ${state}` }, `${options && `${options}: `}${answer || 'waiting …'}`))
  })
  return group
}

function arcs(told) {
  const parts = [], isCut = (a, b) => told.isolated.includes(a) !== told.isolated.includes(b)
  for (const leader of told.nodes.filter(node => node.is_up && node.role !== 'secondary'))
    for (const other of told.nodes)
      if (other !== leader && other.is_up && !isCut(leader.name, other.name)) parts.push(make('path', { d: arc(leader.name, other.name), class: 'arc' }))
  return told.isolated.length ? [...wall(told.isolated), ...parts] : parts
}

/** Draw a wall around the isolated nodes, which are always adjacent. Other connections pass above it. */
function wall(names) {
  const { column, text, radius, head } = measure(), x = place(names[0]) - column * 0.49, width = column * (names.length - 0.02)
  const top = names.length > 1 ? 0 : head - radius - text * 0.35, bottom = picture.clientHeight - 2
  return [
    make('rect', { x, y: top, width, height: bottom - top, rx: text * 0.4, class: 'wall' }),
    make('text', { x: x + width / 2, y: bottom - text * 0.55, 'font-size': text * 0.7, class: 'lost bold' }, 'partitioned')]
}

new ResizeObserver(() => shown && draw(shown)).observe(picture)

// ---- captions and controls ------------------------------------------------------------------

/** Show a caption, keeping each sentence on one line if it fits. */
function say(text) {
  const sentences = text.split(/(?<=[.?!]) /).map(sentence => Object.assign(document.createElement('span'), { textContent: sentence }))
  find('#says').replaceChildren(...sentences.flatMap(sentence => [sentence, ' ']).slice(0, -1))
}

function drawControls() {
  if (find('#says').textContent !== now.says) say(now.says)
  const { scenes, plays } = hello
  if (find('#scenes').children.length !== scenes.length)
    find('#scenes').replaceChildren(...scenes.map((title, index) => Object.assign(document.createElement('button'), { title, onclick: () => act(index + 1) })))
  scenes.forEach((title, index) => {
    const button = find('#scenes').children[index]
    const isNow = index === now.scene
    button.textContent = `${index + 1} ${title}`
    button.disabled = !plays
    button.toggleAttribute('aria-current', isNow)
  })
  find('#keys').hidden = !plays
  find('[data-do=pause]').ariaPressed = now.is_paused
  find('[data-do=slow]').ariaPressed = now.is_slow
  find('[data-do=next]').ariaDisabled = !now.is_ready
  const took = moments.at(-1)?.elapsed_ms ?? 0
  find('#took').textContent = took >= 1 ? `real time: ${took < 1000 ? `${Math.round(took)} ms` : `${(took / 1000).toFixed(1)} s`}` : ''
}

const room = find('#room')
const showRoom = () => room.open ? room.close() : hello.room && room.showModal()
find('#phones').onclick = room.onclick = showRoom

const act = what => {
  room.close()
  if (hello.plays) fetch(`do/${what}`, { method: 'POST' })
}
for (const button of document.querySelectorAll('[data-do]')) button.onclick = () => act(button.dataset.do)

const isDark = () => (document.documentElement.dataset.theme ?? (matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light')) === 'dark'
const KEYS = { ' ': 'next', ArrowRight: 'next', PageDown: 'next', ArrowLeft: 'back', PageUp: 'back', r: 'again', p: 'pause', s: 'slow' }
let resting
addEventListener('pointermove', () => {
  document.body.className = ''
  clearTimeout(resting)
  resting = setTimeout(() => { document.body.className = 'resting' }, 4000)
})
addEventListener('keydown', event => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.repeat) return
  if (event.key === ' ' && event.target.matches('button')) return
  const what = KEYS[event.key] ?? (/^[1-9]$/.test(event.key) ? event.key : null)
  if (event.key === 'w') showRoom()
  if (event.key === 'f') document.documentElement.requestFullscreen?.()
  if (event.key === 't') document.documentElement.dataset.theme = isDark() ? 'light' : 'dark'
  if (!what) return
  event.preventDefault()
  act(what)
})
