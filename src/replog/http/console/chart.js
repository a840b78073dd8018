// The bar chart of the Entries view. Selecting bars narrows the period.

import { linkWithPeriod, readAddress } from './address.js'
import { createElement, find, setText } from './dom.js'
import { formatCount, formatEntries } from './format.js'
import { dividePeriod, formatEdges } from './intervals.js'
import { formatPeriod, toRfc3339 } from './times.js'

const BARS_MAX = 80
const BAR_WIDTH_MIN = 10
const TICK_WIDTH_MIN = 80
const GAP_LABELS = { unsearched: 'not fully searched', trimmed: 'may be trimmed' }

const plot = find('#bars')
const tooltip = find('#tooltip')
let bars = []
/** The indexes of the bars at which the selection began and ends, or null. */
let barSelection = null
let isDragging = false

export const fittingBarCount = () => Math.min(BARS_MAX, Math.floor(innerWidth / BAR_WIDTH_MIN))

const shareAt = time => (time - bars[0].start) / (bars.at(-1).end - bars[0].start)
const percent = share => `${100 * share}%`

/** Draw the bars of a `Histogram`, or `placeholder` if there are none. */
export function drawBars(latest, placeholder) {
  if (latest.length !== bars.length) barSelection = null
  bars = latest
  const top = axisTop(Math.max(1, ...bars.map(bar => bar.count)))
  plot.replaceChildren(...bars.map((bar, index) => createBar(bar, index, top)))
  const labels = bars.length ? [top, top / 2, 0].map(formatCount) : []
  find('#count-axis').replaceChildren(...labels.map(label => createElement('span', {}, label)))
  for (const gap in GAP_LABELS) find(`#chart .key.${gap}`).hidden = !bars.some(b => b.gap === gap)
  setText(find('#chart-placeholder'), bars.length ? '' : placeholder)
  drawTimeAxis()
  drawSelection()
}

/** Return a round, even number that is at least `count`. */
function axisTop(count) {
  const power = 10 ** Math.floor(Math.log10(count))
  const tops = [10, 12, 16, 20, 30, 40, 50, 60, 80, 100].map(tenths => (tenths * power) / 10)
  return tops.find(top => top >= count && top % 2 === 0)
}

function createBar(bar, index, top) {
  const element = createElement('div', { id: `bar-${index}`, className: bar.gap, role: 'option' })
  element.ariaLabel = describeBars([bar]).join(': ')
  element.style.width = percent(shareAt(bar.end) - shareAt(bar.start))
  if (bar.count) element.appendChild(createElement('i')).style.height = percent(bar.count / top)
  return element
}

/** Return the period and the count of adjacent bars. */
function describeBars(chosen) {
  const count = chosen.reduce((sum, bar) => sum + bar.count, 0)
  const gaps = [...new Set(chosen.map(bar => GAP_LABELS[bar.gap]).filter(Boolean))]
  return [
    formatPeriod(toRfc3339(chosen[0].start), toRfc3339(chosen.at(-1).end)),
    gaps.length ? `${formatCount(count)} found, ${gaps.join(', ')}` : formatEntries(count),
  ]
}

function drawTimeAxis() {
  const axis = find('#time-axis')
  axis.replaceChildren()
  if (!bars.length) return
  const countMax = Math.max(4, plot.clientWidth / TICK_WIDTH_MIN)
  const { step, edges } = dividePeriod(bars[0].start, bars.at(-1).end, countMax)
  const ticks = edges.filter(edge => shareAt(edge) >= 0 && shareAt(edge) < 0.98)
  for (const [index, label] of formatEdges(ticks, step).entries()) {
    const tick = axis.appendChild(createElement('span', {}, label))
    tick.style.left = percent(shareAt(ticks[index]))
  }
}

function selectedBars() {
  if (!barSelection) return []
  const { anchor, head } = barSelection
  return bars.slice(Math.min(anchor, head), Math.max(anchor, head) + 1)
}

function drawSelection() {
  const chosen = selectedBars()
  bars.forEach((bar, index) => (plot.children[index].ariaSelected = chosen.includes(bar)))
  tooltip.hidden = !barSelection
  if (!barSelection) return plot.removeAttribute('aria-activedescendant')
  plot.setAttribute('aria-activedescendant', `bar-${barSelection.head}`)
  const [period, count] = describeBars(chosen)
  tooltip.replaceChildren(createElement('b', {}, count), period)
  const centre = plot.clientWidth * shareAt((chosen[0].start + chosen.at(-1).end) / 2)
  const width = tooltip.offsetWidth
  tooltip.style.left = `${Math.max(0, Math.min(plot.clientWidth - width, centre - width / 2))}px`
}

function select(index, isExtending) {
  if (!bars.length) return
  const head = Math.max(0, Math.min(bars.length - 1, index))
  barSelection = { head, anchor: isExtending && barSelection ? barSelection.anchor : head }
  drawSelection()
}

function clearSelection() {
  barSelection = null
  isDragging = false
  drawSelection()
}

const showPeriod = (start, end) => location.assign(linkWithPeriod(toRfc3339(start), toRfc3339(end)))

function zoomIn() {
  const chosen = selectedBars()
  clearSelection()
  if (chosen.length) showPeriod(chosen[0].start, chosen.at(-1).end)
}

/** Add the period's length on both sides. An open end stays open. */
function zoomOut() {
  const filters = new URLSearchParams(readAddress().filters)
  const [since, until] = ['since', 'until'].map(name => Date.parse(filters.get(name)))
  const length = Math.abs((until || Date.now()) - since)
  showPeriod(since - length, until + length)
}

function indexAt({ clientX }) {
  const { left, width } = plot.getBoundingClientRect()
  return bars.findLastIndex(bar => shareAt(bar.start) <= (clientX - left) / width)
}

plot.onpointerdown = event => {
  if (event.button) return
  isDragging = true
  plot.setPointerCapture(event.pointerId)
  select(indexAt(event), false)
}
plot.onpointermove = event => select(indexAt(event), isDragging)
plot.onpointerup = () => isDragging && zoomIn()
plot.onpointerleave = plot.onpointercancel = plot.onblur = clearSelection

plot.onkeydown = event => {
  if (event.altKey || event.ctrlKey || event.metaKey) return
  const index = {
    ArrowLeft: (barSelection?.head ?? bars.length) - 1,
    ArrowRight: (barSelection?.head ?? -1) + 1,
    Home: 0,
    End: bars.length - 1,
  }[event.key]
  const action = { Enter: zoomIn, '-': zoomOut, Escape: clearSelection }[event.key]
  if (action) action()
  else if (index !== undefined) select(index, event.shiftKey)
  else return
  event.preventDefault()
}

find('#zoom-out').onclick = zoomOut
new ResizeObserver(drawTimeAxis).observe(plot)
