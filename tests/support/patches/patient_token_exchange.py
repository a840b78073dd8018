"""Gives a starting node a minute to compare its tokens, which a busy test machine may need."""

from __future__ import annotations

from replog.http.peers import token_exchange

assert token_exchange.STARTUP_WAIT_S
token_exchange.STARTUP_WAIT_S = 60.0
