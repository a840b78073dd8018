// Asks for a token, and offers to replace one that may not read.

import { cluster, hasRole } from './cluster.js'
import { find, setText } from './dom.js'
import { forgetToken, storedToken, storeToken } from './requests.js'

export function drawToken() {
  const startsAsking = cluster.lacksToken && find('#token').hidden
  find('#token').hidden = !cluster.lacksToken
  if (startsAsking) find('#token-input').focus()
  setText(
    find('#token label'),
    storedToken()
      ? 'This token is not valid. Enter another one.'
      : 'This cluster requires a token.',
  )
  const isAccepted = storedToken() && !cluster.lacksToken && cluster.nodes.length > 0
  find('#other-token').hidden = !isAccepted || hasRole('read')
}

find('#token').onsubmit = event => {
  event.preventDefault()
  storeToken(find('#token-input').value.trim())
}

find('#other-token button').onclick = () => {
  forgetToken()
  location.reload() // The page must keep nothing that it has learned with this token.
}
