// The question before a change to a consumer, and the panel that reports its outcome.

import { consumers, refreshConsumers } from './consumers.js'
import { announce, copyText, createElement, find, setText } from './dom.js'

const dialog = find('#question')
const cancelButton = find('button', dialog)
const outcome = find('#outcome')
let isBusy = false
/** How to update the outcome, or null if it is final. Its `staleList` predates the change. */
let followed = null

/** Return whether a change is under way. Changes run one at a time, so that none hides an error. */
export const isChanging = () => isBusy

/** Ask for a confirmation. Each choice is `{ label, run }`, and empty paragraphs are not shown. */
export function ask(title, paragraphs, choices) {
  setText(find('h2', dialog), title)
  find('#question-text').replaceChildren(...paragraphs.map(text => createElement('p', {}, text)))
  while (cancelButton.nextSibling) cancelButton.nextSibling.remove()
  cancelButton.after(...choices.map(createChoice))
  dialog.showModal() // This focuses the first button, which is Cancel.
}

function createChoice({ label, run }) {
  const onclick = () => {
    dialog.close()
    run()
    outcome.focus({ preventScroll: true }) // The button that asked is about to disappear.
  }
  return createElement('button', { className: 'quiet error', onclick }, label)
}

/** Show that a change is under way, until `finish` is called. */
export function showProgress(text) {
  isBusy = true
  followed = null
  showOutcome(text)
}

/**
 * Show how a change has ended. The options are `isError`, a `command` to copy, and `update`, which
 * returns `{ text, isFinal }` for each later list of consumers.
 */
export function finish(text, options = {}) {
  isBusy = false
  if (options.update) followed = { update: options.update, staleList: consumers.list }
  showOutcome(text, options)
  announce(text)
  refreshConsumers()
}

export function drawOutcome() {
  if (!followed || consumers.list === followed.staleList) return
  const { text, isFinal } = followed.update(consumers.list)
  if (isFinal) followed = null
  if (text === find('p', outcome).textContent) return
  showOutcome(text)
  announce(text)
}

function showOutcome(text, { isError = false, command = '' } = {}) {
  outcome.hidden = false
  outcome.classList.toggle('failure', isError)
  setText(find('p', outcome), text)
  setText(find('code', outcome), command)
  find('.command', outcome).hidden = !command
}

/** Return whether a change is under way, or its failure is on the screen. */
export const isChangeUnconfirmed = () => isBusy || outcome.matches('.failure:not([hidden])')

export const warnOfUnconfirmed = () =>
  showOutcome('Your last change was not confirmed, so check the list.', { isError: true })

/** Withdraw an open question, and hide the last outcome. */
export function clearOutcome() {
  dialog.close()
  outcome.hidden = true
  followed = null
}

cancelButton.onclick = () => dialog.close()
find('#close-outcome').onclick = () => {
  clearOutcome()
  find('#consumer-list').focus({ preventScroll: true })
}
find('.command button', outcome).onclick = ({ target }) =>
  copyText(target, find('code', outcome).textContent)
