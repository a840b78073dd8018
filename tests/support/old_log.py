"""Quickly write the data directories that three years of use leave behind.

Each entry is a JSON event of about 1 KB with a key, an author and a topic. An entry depends only on
its id and on the `OldLog`, so a test can compute what a read must return.

    log = OldLog(entries=3000)
    log.write(*(node.data for node in cluster.node.values()))  # a fixed master, before its start
    log.install(cluster.node.values())  # running nodes, also with failover, TLS and tokens

A node then builds its topic index, and refuses topic reads until `GET /topics` succeeds.

A few seconds after its start, the master seals the last segment if that began over a week ago. A
test that compares files or counts indexed entries avoids this with `age=timedelta(days=1)`.
"""

from __future__ import annotations

import json
import random
import shutil
import signal
import uuid
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from hashlib import sha256
from itertools import accumulate, groupby
from operator import attrgetter
from pathlib import Path

from msgspec import structs

from replog.core.types import Head
from replog.storage.files import PosixFilesystem
from replog.storage.log import SEGMENT_BYTES_MAX
from replog.storage.node_state import (
    DurableMark,
    MarksFile,
    StoredNodeState,
    TrimPoint,
    load_node_state,
    store_node_state,
)
from tests.support import format1
from tests.support.cluster import Node

ACTIONS = ("login", "view", "update", "pay")
AUTHORS = ("shop", "billing", "support")

_CLIENTS_BY_HOUR = (*[1] * 6, 2, 4, 8, 16, 32, 32, 32, 64, 64, 32, 32, 16, 8, 4, 2, 2, 1, 1)
_BATCHES_PER_HOUR = 14
"""This gives a day about 2,700 entries, as a log of three million has."""


@dataclass(frozen=True, slots=True)
class OldEntry:
    """An entry and its metadata. `user` is the value of the field `user.id` in its message."""

    id: int
    message: str
    topic: str
    key: str
    by: str
    time: str
    user: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OldLog:
    """The description of an old log. Iterating over it yields its entries.

    Half of the entries belong to orders (`order-…`) of three entries each. The others belong to
    users (`user-42`), whose entries are spread over the whole log. The field `request` of a message
    is unique: it is `r000000017` in entry 17.

    Attributes:
        segments: The number of segments. A log has more if they reach `SEGMENT_BYTES_MAX`, so 1
            gives the segments of a node with default settings.
        end: The time of the last entry. The entries are spread evenly over the `age` before it.
        first_id: The log was trimmed to this id, which must be the first one of a segment.
        is_busy: Concurrent clients share batches of up to 64 entries, in a daily cycle of quiet and
            busy hours. Otherwise each batch has one entry.
    """

    entries: int = 6000
    segments: int = 200
    users: int = 1500
    epochs: int = 5
    first_id: int = 1
    is_busy: bool = False
    age: timedelta = timedelta(days=3 * 365)
    end: datetime = field(default_factory=lambda: datetime.now(UTC) - timedelta(hours=1))

    def __iter__(self) -> Iterator[OldEntry]:
        return map(self.entry, range(1, self.entries + 1))

    def entry(self, entry_id: int) -> OldEntry:
        digest = sha256(b"%d" % entry_id).digest()
        user = int.from_bytes(digest[:4]) % self.users
        order = entry_id // 6 * 0x9E3779B97F4A7C15 % 2**64  # Names do not sort by age.
        time = self.end - self.age * (1 - self.batch_ids(entry_id)[-1] / self.entries)
        return OldEntry(
            id=entry_id,
            message=(
                f'{{"request":"r{entry_id:09}","action":"{ACTIONS[digest[4] % len(ACTIONS)]}",'
                f'"user":{{"id":{user},"ip":"192.0.2.{digest[5]}"}},'
                f'"changes":{_changes(digest[6])}}}'
            ),
            topic=f"order-{order:016x}" if entry_id % 2 else f"user-{user}",
            key=digest[16:].hex(),
            by=AUTHORS[digest[7] % len(AUTHORS)],
            time=time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            user=user,
        )

    def batch_ids(self, entry_id: int) -> range:
        """Return the ids of the batch that contains an entry."""
        if not self.is_busy:
            return range(entry_id, entry_id + 1)
        bounds = _batch_bounds_of_a_day()
        position = (entry_id - 1) % bounds[-1]
        first_of_day = entry_id - position
        index = bisect_right(bounds, position)
        stop = min(first_of_day + bounds[index], self.entries + 1)
        return range(first_of_day + bounds[index - 1], stop)

    def _batches(self) -> Iterator[list[OldEntry]]:
        next_id = 1
        while next_id <= self.entries:
            ids = self.batch_ids(next_id)
            yield list(map(self.entry, ids))
            next_id = ids.stop

    def install(self, nodes: Collection[Node]) -> None:
        """Restart the running nodes of a cluster on this log, without waiting until they are ready.

        With failover, all nodes must be voters already.
        """
        for node in nodes:
            node.end(signal.SIGKILL)
        self.write(*(node.data for node in nodes))
        for node in nodes:
            node.start()

    def write(
        self, *directories: Path, voters: Sequence[str] = (), backup: Path | None = None
    ) -> None:
        """Write the same log to each data directory.

        Stopped nodes keep their identities and membership, and lose their entries. New directories
        become a fixed master, which is the first, and its secondaries.

        Args:
            voters: The URL of each new directory's node, to make them a cluster with failover.
            backup: A directory that gets all segments, including the trimmed ones.
        """
        states = _load_or_create_states(directories)
        members = _new_membership(states, voters) if voters else _latest_membership(directories)
        backups, trim_point = [backup] if backup else [], None
        for directory in (*directories, *backups):
            shutil.rmtree(directory / "segments", ignore_errors=True)
            (directory / "segments").mkdir(parents=True)
            for path in directory.glob("topics.db*"):
                path.unlink()
        for mark, data in self._encode_segments(states[0].log_id, members):
            is_trimmed = mark.segment_first_id < self.first_id
            if is_trimmed:
                trim_point = TrimPoint(mark.head.last_id, mark.head.epoch, mark.head.hash.hex())
            for directory in backups if is_trimmed else (*directories, *backups):
                (directory / f"segments/{mark.segment_first_id:020}.ndjson").write_bytes(data)
        for directory, state in zip(directories, states, strict=True):
            marks = MarksFile.create(PosixFilesystem(), str(directory / "marks"))
            marks.store_commit_mark(self.entries)
            marks.store_durable_mark(mark)
            marks.close()
            stored = structs.replace(
                state, epoch=max(state.epoch, mark.head.epoch), trim_point=trim_point
            )
            store_node_state(PosixFilesystem(), str(directory / "node.json"), stored)

    def _encode_segments(
        self, log_id: str, members: dict | None
    ) -> Iterator[tuple[DurableMark, bytearray]]:
        """Yield the end and the bytes of each segment."""
        must = f',"must":{_compact({"members": members})}' if members else ""
        entries_per_segment = -(-self.entries // self.segments)
        head, first, data = Head(0, 0, format1.GENESIS_HASH), 1, bytearray()

        def append(entry: OldEntry, epoch: int, lines: bytes, fields: str) -> Head:
            header = b""
            if not data:
                inherited = f',"topics_from":1,"consumers":{{}}{must}' if first > 1 else ""
                header = format1.header(log_id=log_id, first=first, prev=head.hash, rest=inherited)
            last = head.last_id + lines.count(b"\n")
            batch = format1.batch(
                header + lines,
                first=entry.id,
                last=last,
                prev=head.hash,
                epoch=epoch,
                commit=head.last_id,
                time=entry.time,
                rest=fields,
            )
            data.extend(batch.payload)
            return Head(epoch, last, batch.hash)

        for batch in self._batches():
            entry, last_id = batch[0], batch[-1].id
            epoch = 1 + (entry.id - 1) * self.epochs // self.entries
            if epoch > head.epoch:
                head = append(entry, epoch, b"", must if entry.id == 1 else "")
            is_last = last_id == self.entries
            if is_last and self.first_id > 1:
                head = append(entry, epoch, b"", _trim_record(members, self.first_id))
            has_its_share = last_id // entries_per_segment > head.last_id // entries_per_segment
            is_full = has_its_share or len(data) >= SEGMENT_BYTES_MAX
            fields = f',"salt":"{head.hash[:16].hex()}"{_metadata_fields(batch)}'
            seal = ',"seal":true' if is_full and not is_last else ""
            lines = format1.entries(entry.id, *(one.message.replace('"', '\\"') for one in batch))
            head = append(entry, epoch, lines, fields + seal)
            if is_full or is_last:
                yield DurableMark(head, first, len(data)), data
                first, data = last_id + 1, bytearray()


@cache
def _batch_bounds_of_a_day() -> tuple[int, ...]:
    """Return the number of entries before each batch, and then their total."""
    rng = random.Random(1)
    sizes = [
        rng.randint(1, clients) for clients in _CLIENTS_BY_HOUR for _ in range(_BATCHES_PER_HOUR)
    ]
    return tuple(accumulate(sizes, initial=0))


def _metadata_fields(batch: Sequence[OldEntry]) -> str:
    """Return the trailer's fields for the authors, keys and topics."""
    runs = [[next(entries).id, name] for name, entries in groupby(batch, attrgetter("by"))]
    authors = _compact(runs) if len(runs) > 1 else f'"{batch[0].by}"'
    keys = ",".join(f'"{entry.id}":"{entry.key}"' for entry in batch)
    ids_by_topic: dict[str, list[str]] = {}
    for entry in batch:
        ids_by_topic.setdefault(entry.topic, []).append(str(entry.id))
    topics = ",".join(f'"{name}":[{",".join(ids)}]' for name, ids in sorted(ids_by_topic.items()))
    return f',"by":{authors},"keys":{{{keys}}},"topics":{{{topics}}}'


@cache
def _changes(seed: int) -> str:
    """Return a JSON array of 400 to 1,900 bytes, and about 900 on average."""
    rng = random.Random(seed)
    return _compact(
        [
            {
                "field": f"address_line_{rng.randrange(9)}",
                "old": rng.randbytes(rng.randrange(4, 20)).hex(),
                "new": rng.randbytes(rng.randrange(4, 20)).hex(),
            }
            for _ in range(round(rng.triangular(5, 20, 5)))
        ]
    )


def _compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def _load_or_create_states(directories: Collection[Path]) -> list[StoredNodeState]:
    log_id, master_id = str(uuid.uuid4()), str(uuid.uuid4())
    return [
        load_node_state(PosixFilesystem(), str(directory / "node.json"))
        or StoredNodeState(
            log_id=log_id,
            node_id=str(uuid.uuid4()) if number else master_id,
            role="secondary" if number else "master",
            epoch_owner=master_id,
        )
        for number, directory in enumerate(directories)
    ]


def _new_membership(states: Sequence[StoredNodeState], urls: Sequence[str]) -> dict:
    nodes = [
        {"node_id": state.node_id, "url": url, "peer_url": url, "vote": True}
        for state, url in zip(states, urls, strict=True)
    ]
    return {"number": 1, "nodes": nodes}


def _trim_record(members: dict | None, first_id: int) -> str:
    record = members | {"number": members["number"] + 1} if members else {"number": 0, "nodes": []}
    return f',"must":{_compact({"members": record | {"first": first_id}})}'


def _latest_membership(directories: Collection[Path]) -> dict | None:
    records = [
        fields["must"]["members"]
        for directory in directories
        for path in directory.glob("segments/*.ndjson")
        for line in path.read_bytes().splitlines()
        if b',"must":{"members":' in line
        for fields in json.loads(line).values()
    ]
    return max(records, key=lambda record: record["number"], default=None)
