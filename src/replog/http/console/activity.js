// Charts of throughput and replication latency, and the list of events.

import { cluster, describeOutage, nameOf, nodeAt } from './cluster.js'
import { createElement, find, setText } from './dom.js'
import { formatCount, formatDuration, formatEntries } from './format.js'

const CHART_SPAN_S = 180
const LINE_STYLES = [
  ['--muted', [1, 3]],
  ['--secondary', []],
  ['--warning', [5, 3]],
  ['--ink', [8, 3, 2, 3]],
]

export function drawActivity() {
  drawEvents()
  const latest = cluster.seconds.at(-1)?.t
  const renderKey = `${latest}${document.documentElement.dataset.theme}${find('#rates').clientWidth}`
  if (latest === undefined || drawActivity.renderKey === renderKey) return
  drawActivity.renderKey = renderKey
  drawRates(latest)
  drawLatencies(latest)
}

// ---- plots ----------------------------------------------------------------------------------

const probe = document.body.appendChild(createElement('i', { hidden: true }))
const colours = new Map()
export const clearColourCache = () => colours.clear()
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', clearColourCache)

function colour(name) {
  if (!colours.has(name)) {
    probe.style.color = `var(${name})`
    colours.set(name, getComputedStyle(probe).color)
  }
  return colours.get(name)
}

/** Clear a canvas, draw its grid lines and time labels, and return its context and scales. */
function prepareChart(canvas, latest, gridLines) {
  const ratio = devicePixelRatio,
    width = canvas.clientWidth,
    floor = canvas.clientHeight - 16
  canvas.width = width * ratio
  canvas.height = canvas.clientHeight * ratio
  const context = canvas.getContext('2d')
  context.scale(ratio, ratio)
  context.font = `11px ${getComputedStyle(canvas).fontFamily}`
  context.strokeStyle = colour('--line')
  context.fillStyle = colour('--muted')
  for (const [fraction, text] of gridLines) {
    const y = Math.round(floor - fraction * (floor - 16)) + 0.5
    context.beginPath()
    context.moveTo(0, y)
    context.lineTo(width, y)
    context.stroke()
    context.fillText(text, 0, y - 4)
  }
  const span = Math.min(CHART_SPAN_S, Math.max(60, latest - cluster.seconds[0].t))
  context.fillText(
    span === 60 ? '1 min ago' : span > CHART_SPAN_S - 5 ? '3 min ago' : `${span} s ago`,
    0,
    floor + 13,
  )
  context.textAlign = 'right'
  context.fillText('now', width, floor + 13)
  context.lineWidth = 1.5
  context.lineJoin = 'round'
  return {
    context,
    floor,
    x: t => width * (1 - (latest - t) / span),
    y: fraction => floor - fraction * (floor - 16),
  }
}

function drawRates(latest) {
  const values = cluster.seconds.map(second => second.entries),
    peak = Math.max(4, ...values) * 1.04
  const power = 10 ** Math.floor(Math.log10(peak)),
    top = power * [1, 1.5, 2, 3, 4, 6, 8, 10].find(step => step * power >= peak)
  const { context, floor, x, y } = prepareChart(find('#rates'), latest, [
    [1, formatCount(top)],
    [0, ''],
  ])
  context.strokeStyle = context.fillStyle = colour('--ink')
  let previousT = null
  const area = new Path2D(),
    line = new Path2D()
  for (const { t, entries: value } of cluster.seconds) {
    if (previousT === null || t - previousT > 2) {
      if (previousT !== null) area.lineTo(x(previousT), floor)
      line.moveTo(x(t), y(value / top))
      area.moveTo(x(t), floor)
    }
    line.lineTo(x(t), y(value / top))
    area.lineTo(x(t), y(value / top))
    previousT = t
  }
  area.lineTo(x(previousT), floor)
  context.stroke(line)
  context.globalAlpha = 0.1
  context.fill(area)
  const last = cluster.seconds.at(-1)
  setText(find('#rate'), `${formatCount(last.entries)} now`)
  setChartLabel(
    '#rates',
    `Entries per second: ${formatCount(last.entries)} now, ${formatCount(Math.max(...values))} at peak`,
  )
}

function drawLatencies(latest) {
  const fraction = ms => Math.log10(10 * Math.max(0.1, ms)) / 5.7 // from 0.1 ms to 50 s
  const { context, x, y } = prepareChart(find('#latencies'), latest, [
    [0, '0.1 ms'],
    [fraction(10), ''],
    [fraction(1000), '1 s'],
  ])
  const lines = cluster.nodes
    .map((node, index) => {
      const points = cluster.seconds
        .filter(second => node.url in second.copy_ms)
        .map(second => [second.t, second.copy_ms[node.url]])
      return { node, points, last: points.at(-1)?.[1], lineStyle: index % LINE_STYLES.length }
    })
    .filter(({ node, points }) => node !== cluster.master && points.length)
  // If there are more secondaries than line styles, show the slowest.
  const drawn =
    lines.length <= LINE_STYLES.length
      ? lines
      : [...lines]
          .sort((a, b) => b.last - a.last)
          .slice(0, LINE_STYLES.length)
          .map((line, lineStyle) => ({ ...line, lineStyle }))
  for (const { points, lineStyle } of drawn) {
    const [tone, dash] = LINE_STYLES[lineStyle]
    context.strokeStyle = colour(tone)
    context.setLineDash(dash)
    context.beginPath()
    points.forEach(([t, ms], index) =>
      t - (points[index - 1]?.[0] ?? 0) > 12
        ? (context.moveTo(x(t) - 2, y(fraction(ms))), context.lineTo(x(t), y(fraction(ms))))
        : context.lineTo(x(t), y(fraction(ms))),
    )
    context.stroke()
  }
  find('#legend').replaceChildren(
    ...drawn.map(({ node, last, lineStyle }) =>
      createElement('span', {
        className: `line-style${lineStyle}`,
        textContent: `${node.name} ${formatDuration(last)}`,
      }),
    ),
  )
  setChartLabel(
    '#latencies',
    'Replication latency: ' +
      (drawn.map(({ node, last }) => `${node.name} ${formatDuration(last)}`).join(', ') ||
        'no data'),
  )
}

const setChartLabel = (canvas, text) => {
  find(canvas).ariaLabel = text
}

// ---- events ---------------------------------------------------------------------------------

const EVENTS = {
  // the text and CSS class of each kind of event
  started: () => ['has started'],
  stopping: () => ['is stopping', 'failure'],
  'link-lost': event => [
    nodeAt(event.node)?.is_up === false
      ? `is ${describeOutage([nodeAt(event.node)])}`
      : 'disconnected',
    'failure',
  ],
  'link-up': () => ['connected'],
  behind: () => ['is lagging', 'warning'],
  'caught-up': event => [
    `has caught up${event.entries == null ? '' : ` ${formatEntries(event.entries)}`}` +
      `${event.seconds == null ? '' : ` in ${formatDuration(event.seconds * 1000)}`}`,
  ],
  delay: event => [event.seconds ? `is delayed by ${event.seconds} s` : 'is no longer delayed'],
  damage: () => ['has damaged entries', 'failure'],
  repaired: () => ['has repaired its entries'],
  'disk-full': () => ['has a full disk', 'failure'],
  election: () => ['requests votes', 'warning'],
  vote: () => ['has voted'],
  elected: () => ['is the new master', 'role'],
  deposed: () => ['stepped down', 'warning'],
}

// A node with an injected delay lags after every append, so those events are hidden.
const delayed = new Set()

function drawEvents() {
  const list = find('#events')
  for (const event of cluster.events) {
    if (event.isDrawn) continue
    event.isDrawn = true
    if (event.kind === 'delay') delayed[event.seconds ? 'add' : 'delete'](event.node)
    if (delayed.has(event.node) && ['behind', 'caught-up'].includes(event.kind)) continue
    const [text, kind = ''] = EVENTS[event.kind]?.(event) ?? [event.kind],
      at = new Date(event.at)
    const row = createElement(
      'li',
      { className: kind },
      createElement('time', {
        dateTime: event.at,
        title: at.toLocaleString(),
        textContent: at.toTimeString().slice(0, 8),
      }),
      createElement('span', { textContent: `${nameOf(event.node)} ${text}` }),
    )
    row.seq = event.seq
    // Events from different nodes arrive out of order.
    list.insertBefore(row, [...list.children].find(other => other.seq <= event.seq) ?? null)
  }
  while (list.children.length > 200) list.lastChild.remove()
}
