"""A validated append, which a route submits to its own node or forwards to the master."""

from __future__ import annotations

import msgspec

from replog.node.pending_requests import AppendCommand


class EncodedBatch(msgspec.Struct, frozen=True, gc=False):
    """The body of a batch, with the key and the topic that are given outside it."""

    body: bytes
    is_ndjson: bool
    key: str | None
    topic: str | None


class AppendRequest(AppendCommand, frozen=True, gc=False):
    """A validated append, with the options that decide how the client is answered.

    Attributes:
        timeout_s: 0 responds as soon as the master has stored the append. None waits forever.
        is_batch: The request was a batch, even of one entry, and gets a batch response.
        is_ingested: The node has derived the keys from the request's content, and has checked the
            rate limit for the request as a whole.
        is_combined: The client has combined independent appends into this batch.
        sees_consumers: A refusal may name any consumer, as it may without tokens.
        original: The batch as the client sent it, if encoding it again for the master could exceed
            a limit. A JSON message can double in size as a string, and conditions fill the query.
    """

    timeout_s: float | None = None
    is_batch: bool = False
    is_ingested: bool = False
    is_combined: bool = False
    sees_consumers: bool = True
    original: EncodedBatch | None = None


def expand_batch_key(key: str, count: int) -> tuple[str | None, ...]:
    """Return the `AppendRequested.keys` for one key that covers a batch of `count` messages."""
    return (key,) if count == 1 else (key, *[None] * (count - 2), key)
