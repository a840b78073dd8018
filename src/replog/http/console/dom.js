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
