// Makes a double click or a held Enter key act once.

// A second click on these would repeat a change, make it to the next row, or cancel the first click.
const SINGLE_CLICK_BUTTONS = '#append .primary, #delivery .buttons button, .download, #count-all'

function ignore(event) {
  event.preventDefault()
  event.stopPropagation()
}

export function ignoreSlips() {
  const onClick = event => {
    if (event.detail > 1 && event.target.closest(SINGLE_CLICK_BUTTONS)) ignore(event)
  }
  const onKeyDown = event => {
    const isLineBreak = event.shiftKey && event.target.matches('textarea')
    if (event.repeat && event.key === 'Enter' && !isLineBreak) ignore(event)
  }
  addEventListener('click', onClick, { capture: true })
  addEventListener('keydown', onKeyDown, { capture: true })
}
