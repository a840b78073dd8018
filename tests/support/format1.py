"""An independent writer of format 1, based only on docs/internals/storage-format.md.

It shares no code with `replog.storage`. It can produce invalid bytes with valid hashes, so that
each check of a receiver can be tested in isolation.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256

GENESIS_HASH = bytes(32)
NOON = "2026-11-22T12:00:00.000Z"


@dataclass(frozen=True, slots=True)
class RawBatch:
    """The bytes of one batch and their actual hash, regardless of the trailer."""

    payload: bytes
    hash: bytes


def header(
    *,
    log_id: str = "log-1",
    first: int = 1,
    prev: bytes = GENESIS_HASH,
    format: int = 1,
    rest: str = "",
) -> bytes:
    """Return a segment's header line. `rest` is inserted between `first` and `prev`."""
    return (
        f'{{"segment":{{"format":{format},"log_id":"{log_id}","first":{first}{rest}'
        f',"prev":"{prev.hex()}"}}}}\n'
    ).encode()


def entries(first: int, *messages: str) -> bytes:
    """Return entry lines; `messages` are JSON strings without their quotes."""
    lines = [f'{{"id":{first + n},"message":"{m}"}}\n' for n, m in enumerate(messages)]
    return "".join(lines).encode()


def batch(
    lines: bytes,
    *,
    first: int | str,
    last: int | str,
    prev: bytes,
    epoch: int | str = 1,
    commit: int | str = 0,
    time: str = NOON,
    rest: str = "",
    claimed_prev: bytes | None = None,
    claimed_hash: bytes | None = None,
) -> RawBatch:
    """Return `lines`, which may start with a header line, followed by a batch trailer.

    Args:
        rest: Text to insert between `time` and `prev`, with its leading comma.
        claimed_prev: A wrong previous hash to write in the trailer instead of `prev`.
        claimed_hash: A wrong hash to write in the trailer instead of the computed one.
    """
    hashed = (
        lines
        + (
            f'{{"batch":{{"first":{first},"last":{last},"epoch":{epoch},"commit":{commit}'
            f',"time":"{time}"{rest},"prev":"{(claimed_prev or prev).hex()}","hash":"'
        ).encode()
    )
    digest = sha256(prev + hashed).digest()
    return RawBatch(hashed + (claimed_hash or digest).hex().encode() + b'"}}\n', digest)
