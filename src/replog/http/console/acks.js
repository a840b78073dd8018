// Fetches and draws the acknowledgements of an entry.

import { cluster, describeOutage } from './cluster.js'
import { createElement, find, setText } from './dom.js'
import { formatCount, formatDuration } from './format.js'
import { fetchWithForwarding } from './requests.js'

/**
 * Return an entry's acknowledgements. `delays` maps each node that has the entry to its delay after
 * the master, in ms.
 */
export async function fetchAcks(id, signal) {
  const response = await fetchWithForwarding(`logs/${id}/acks`, { signal })
  if (!response.ok) return null
  const result = await response.json()
  const [first] = result.acks
  result.delays = new Map()
  for (const { url, node_id, since } of result.acks) {
    const node =
      cluster.nodes.find(other => other.node_id === node_id) ??
      cluster.nodes.find(other => other.url === url)
    if (node)
      result.delays.set(
        node,
        since && first.since ? Math.max(0, Date.parse(since) - Date.parse(first.since)) : null,
      )
  }
  return result
}

/**
 * Draw a bar per node that shows how long after the master it stored the entry.
 * `responseMs` is the time until the response, drawn as a vertical line. `elapsedMs` is the
 * length of the pending bars.
 */
export function drawLanes(element, delays, { responseMs, elapsedMs } = {}) {
  const { nodes, master } = cluster
  const order = [...nodes].sort((a, b) => (b === master) - (a === master))
  const spanMs = 1.02 * Math.max(5, responseMs ?? 0, elapsedMs ?? 0, ...delays.values())
  if (element.children.length !== nodes.length + 1)
    element.replaceChildren(
      ...nodes.map(() =>
        createElement(
          'div',
          { className: 'lane' },
          createElement('span', { className: 'mono' }),
          createElement('span', { className: 'track' }, createElement('i')),
          createElement('span'),
        ),
      ),
      createElement('i', { className: 'mark' }),
    )
  order.forEach((node, index) => {
    const lane = element.children[index],
      ms = delays.get(node),
      isPending = !delays.has(node)
    lane.className = `lane ${isPending ? 'pending' : ''}`
    setText(lane.children[0], node.name)
    setText(
      lane.children[2],
      isPending
        ? node.is_up
          ? 'waiting'
          : describeOutage([node])
        : ms
          ? formatDuration(ms)
          : 'on disk',
    )
    find('i', lane).style.transform =
      `scaleX(${isPending && !elapsedMs ? 0 : Math.max(0.015, (isPending ? elapsedMs : (ms ?? 0)) / spanMs)})`
  })
  const mark = find('.mark', element),
    track = find('.track', element)
  mark.hidden = responseMs == null
  if (responseMs != null)
    mark.style.left = `${track.offsetLeft + (track.offsetWidth * responseMs) / spanMs}px`
}

export const describeCopies = delays =>
  delays.size === cluster.nodes.length
    ? 'on disk on every node'
    : `on disk on ${formatCount(delays.size)} of ${cluster.nodes.length} nodes`
