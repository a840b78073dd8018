// Finds, creates and updates the elements of the page.

const CONFIRMATION_MS = 1200

export const find = (selector, root = document) => root.querySelector(selector)
export const createElement = (tag, properties = {}, ...children) => {
  const element = Object.assign(document.createElement(tag), properties)
  element.append(...children)
  return element
}
export const setText = (element, text) => {
  if (element.textContent !== text) element.textContent = text
}
/** Send text to screen readers. */
export const announce = text => setText(find('#announcer'), text)

/** Replace the children of `element`, and keep the focus on the link at the same position. */
export function replaceLinks(element, children) {
  const index = [...element.querySelectorAll('a')].indexOf(document.activeElement)
  element.replaceChildren(...children)
  const links = element.querySelectorAll('a')
  links[Math.min(index, links.length - 1)]?.focus({ preventScroll: true })
}

export const cloneTemplate = selector => find(selector).content.firstElementChild.cloneNode(true)

const childrenByKey = new WeakMap() // for each parent that `drawList` has filled

/**
 * Give `parent` one child for each item. A child is made by `create(item)`, updated by
 * `draw(child, item)`, and lasts as long as its `key(item)`, so it keeps the focus and a selection.
 */
export function drawList(parent, items, { key, create, draw }) {
  const focused = document.activeElement
  const old = childrenByKey.get(parent) ?? new Map()
  const children = new Map(items.map(item => [key(item), old.get(key(item)) ?? create(item)]))
  childrenByKey.set(parent, children)
  for (const [oldKey, child] of old) if (!children.has(oldKey)) child.remove()
  items.forEach((item, index) => {
    const child = children.get(key(item))
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null)
    draw(child, item)
  })
  if (focused === document.activeElement) return
  // A child loses the focus when it moves. If it is gone, the keyboard continues from nearby.
  const target = focused.isConnected ? focused : parent.closest('[tabindex]')
  target?.focus({ preventScroll: true })
}

/** Copy `text`, and confirm that on `button`. Without HTTPS, a page may lack clipboard access. */
export async function copyText(button, text) {
  try {
    await navigator.clipboard.writeText(text)
  } catch {
    return prompt('Copy this text:', text)
  }
  button.dataset.label ??= button.textContent
  setText(button, 'Copied')
  setTimeout(() => setText(button, button.dataset.label), CONFIRMATION_MS)
}
