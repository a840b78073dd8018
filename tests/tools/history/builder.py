"""A builder for hand-written histories of one master and two secondaries."""

import json
from hashlib import sha256

import msgspec

from replog.tools.history.checker import check_history
from replog.tools.history.records import (
    AppendRecord,
    DiskRecord,
    FaultRecord,
    NodesRecord,
    ReadRecord,
)

M, S1, S2 = NODES = ("http://m:8000", "http://s1:8001", "http://s2:8002")


class HistoryBuilder:
    """A history in which each operation takes one time unit, unless the test sets its times."""

    def __init__(self, nodes=NODES, *, failover=False):
        self.lines = [NodesRecord(list(nodes), failover=failover)]
        self.moment = 0.0

    def now(self):
        self.moment += 1
        return self.moment

    def at(self, moment):
        self.moment = moment

    def _add(self, line, fields):
        """Add a record. A test can override any of its fields."""
        for name, value in fields.items():
            setattr(line, name, value)
        self.lines.append(line)
        return line

    def append(self, *messages, id=None, w=3, invoked=None, returned=None, **fields):
        """Add an append, by default with the outcome "ok"."""
        line = AppendRecord(0, invoked or self.now(), "ok", list(messages), w, first_id=id)
        line.returned = returned or self.now()
        return self._add(line, fields)

    def pending(self, *messages, id, w=3):
        self.append(*messages, id=id, w=w, outcome="pending")

    def refused(self, *messages, key=None):
        self.append(*messages, key=key, outcome="refused")

    def unknown(self, *messages, **fields):
        return self._add(AppendRecord(0, self.now(), "unknown", list(messages), 3), fields)

    def read(self, messages, node=M, first=1, **fields):
        line = ReadRecord(1, self.now(), node, "ok", first=first, returned=self.now())
        line.messages = None if messages is None else list(messages)
        return self._add(line, fields)

    def refused_read(self, node=M, first=1, **fields):
        self.read(None, node, first, outcome="refused", **fields)

    def unanswered_read(self, node=M, **fields):
        self._add(ReadRecord(1, self.now(), node, "unknown", given_up=self.now()), fields)

    def fault(self, what, node=None, within_s=None):
        self.lines.append(FaultRecord(self.now(), what, node, within_s))

    def disks(self, *contents, snapshot="end"):
        """Add a snapshot of all disks, the master's first. None omits a disk."""
        at = self.now()
        for node, messages in zip(NODES, contents, strict=False):
            if messages is not None:
                self.lines.append(DiskRecord(at, snapshot, node, list(messages)))

    def hashed_disks(self, *contents):
        """Add a snapshot that gives hashes instead of messages."""
        self.disks(*contents)
        for disk, messages in zip(self.lines[-len(contents) :], contents, strict=True):
            disk.messages, disk.last, disk.sha256 = None, len(messages), digest(messages)

    def data(self):
        return [msgspec.json.encode(line) for line in self.lines]

    def check(self):
        return check_history(self.data())

    def kinds(self):
        """Return the distinct kinds of finding."""
        return list(dict.fromkeys(finding.kind for finding in self.check().findings))


def digest(messages, first=1):
    """Return the SHA-256 of entry lines, as `ReadRecord` specifies."""
    lines = [
        f'{{"id":{entry_id},"message":{json.dumps(message, ensure_ascii=False)}}}\n'
        for entry_id, message in enumerate(messages, first)
    ]
    return sha256("".join(lines).encode()).hexdigest()
