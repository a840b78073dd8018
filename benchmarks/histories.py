"""Generates a valid history of any length, for timing the history checker.

PURE.

Operations start at regular intervals and overlap, with one in progress per client. The log holds
them in start order, and a secondary lags by a few steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from random import Random

import msgspec

from replog.history.records import AppendRecord, DiskRecord, HistoryRecord, NodesRecord, ReadRecord

NODES = ("http://127.0.0.1:8000", "http://127.0.0.1:8001", "http://127.0.0.1:8002")
CLIENTS = 8
STEP_S = 0.0001
READ_EVERY = 5
HASHED_EVERY = 20
"""Every nth read records a hash of the whole log. The others resume near their client's last id."""

_LAGS = (0, 2, 4)
"""How many steps each node lags. An append is acknowledged only once `w` nodes have it."""
_STEPS_MAX = CLIENTS - 0.1


def generate_history(operations: int, *, seed: int = 1) -> Iterator[bytes]:
    """Yield the lines of a history: four appends for each read, and then each node's disk."""
    encode = msgspec.json.Encoder().encode
    generator = _Generator(Random(seed))  # noqa: S311 - the same history each time
    return (encode(record) + b"\n" for record in generator.records(operations))


class _Generator:
    """Generates the records of one history, and tracks the log that they describe."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._log: list[str] = []
        self._lengths = [0]
        """The length of the log after each number of operations."""
        self._reads = 0
        self._digests = [sha256() for _ in NODES]
        self._hashed_ids = [0 for _ in NODES]
        self._last_read = dict[tuple[int, int], int]()

    def records(self, operations: int) -> Iterator[HistoryRecord]:
        yield NodesRecord(list(NODES))
        for number in range(operations):
            if number % READ_EVERY == READ_EVERY - 1:
                yield self._read(number)
            else:
                yield self._append(number)
            self._lengths.append(len(self._log))
        for node in NODES:
            yield DiskRecord((operations + CLIENTS) * STEP_S, "end", node, self._log)

    def _append(self, number: int) -> AppendRecord:
        random = self._random
        w = random.choice((1, 2, 3))
        messages = [f"{number}-{index}" for index in range(random.choice((1, 1, 1, 5)))]
        record = AppendRecord(number % CLIENTS, number * STEP_S, "ok", messages, w)
        ended_at = (number + random.uniform(_LAGS[w - 1], _STEPS_MAX)) * STEP_S
        record.outcome = random.choices(("ok", "pending", "refused", "unknown"), (97, 1, 1, 1))[0]
        if record.outcome == "unknown":
            record.given_up = ended_at
        else:
            record.returned = ended_at
        if record.outcome in {"ok", "pending"}:
            record.first_id = len(self._log) + 1
        if record.outcome != "refused":
            self._log += messages
        return record

    def _read(self, number: int) -> ReadRecord:
        self._reads += 1
        client, node_index = number % CLIENTS, self._random.randrange(len(NODES))
        last = self._lengths[max(0, number - _LAGS[node_index])]
        record = ReadRecord(client, number * STEP_S, NODES[node_index], "ok")
        record.returned = (number + self._random.uniform(0, _STEPS_MAX)) * STEP_S
        if self._reads % HASHED_EVERY == 0:
            record.last, record.sha256 = last, self._hash(node_index, last)
            return record
        before = self._last_read.get((client, node_index), 0)
        self._last_read[client, node_index] = last
        record.first = max(1, before - self._random.randrange(20))
        record.messages = self._log[record.first - 1 : last]
        return record

    def _hash(self, node_index: int, last: int) -> str:
        """Return the SHA-256 of the entry lines up to `last`, which must not decrease."""
        digest, encode = self._digests[node_index], msgspec.json.encode
        for entry_id in range(self._hashed_ids[node_index] + 1, last + 1):
            digest.update(b'{"id":%d,"message":%b}\n' % (entry_id, encode(self._log[entry_id - 1])))
        self._hashed_ids[node_index] = last
        return digest.hexdigest()
