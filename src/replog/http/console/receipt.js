// Fetches and draws the acknowledgements of an entry.

import { absence, ask, cluster, count, duration, find, make, write } from './cluster.js'

/** Return an entry's receipt. `after` maps each node that has the entry to its delay after the master, in ms. */
export async function receiptOf(id, signal) {
  const reply = await ask(`logs/${id}/acks`, { signal })
  if (!reply.ok) return null
  const receipt = await reply.json()
  const [first] = receipt.acks
  receipt.after = new Map()
  for (const { url, node_id, since } of receipt.acks) {
    const node = cluster.nodes.find(other => other.node_id === node_id) ?? cluster.nodes.find(other => other.url === url)
    if (node) receipt.after.set(node, since && first.since ? Math.max(0, Date.parse(since) - Date.parse(first.since)) : null)
  }
  return receipt
}

/**
 * Draw a bar per node that shows how long after the master it stored the entry.
 * answered: ms until the response, drawn as a vertical line. now: elapsed ms, the length of pending bars.
 */
export function drawLanes(element, after, { answered, now } = {}) {
  const { nodes, master } = cluster
  const order = [...nodes].sort((a, b) => (b === master) - (a === master))
  const reach = 1.02 * Math.max(5, answered ?? 0, now ?? 0, ...after.values())
  if (element.children.length !== nodes.length + 1)
    element.replaceChildren(...nodes.map(() => make('div', { className: 'lane' }, make('span', { className: 'mono' }), make('span', { className: 'way' }, make('i')), make('span'))), make('i', { className: 'mark' }))
  order.forEach((node, place) => {
    const lane = element.children[place], ms = after.get(node), isOpen = !after.has(node)
    lane.className = `lane ${isOpen ? 'open' : ''}`
    write(lane.children[0], node.name)
    write(lane.children[2], isOpen ? node.is_up ? 'waiting' : absence([node]) : ms ? duration(ms) : 'on disk')
    find('i', lane).style.transform = `scaleX(${isOpen && !now ? 0 : Math.max(0.015, (isOpen ? now : ms ?? 0) / reach)})`
  })
  const mark = find('.mark', element), way = find('.way', element)
  mark.hidden = answered == null
  if (answered != null) mark.style.left = `${way.offsetLeft + way.offsetWidth * answered / reach}px`
}

export const held = after => after.size === cluster.nodes.length ? 'on disk on every node'
  : `on disk on ${count(after.size)} of ${cluster.nodes.length} nodes`
