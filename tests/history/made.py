"""Makes histories by hand, a line at a time, of a master and two secondaries."""

import json
from hashlib import sha256

import msgspec

from replog.history.checker import judge
from replog.history.records import Append, Disk, Fault, Nodes, Read

M, S1, S2 = NODES = ("http://m:8000", "http://s1:8001", "http://s2:8002")


class Made:
    """A history whose moments are 1, 2, 3 …: every operation takes one, unless told otherwise."""

    def __init__(self, nodes=NODES):
        self.lines = [Nodes(list(nodes))]
        self.moment = 0.0

    def now(self):
        self.moment += 1
        return self.moment

    def at(self, moment):
        self.moment = moment

    def _add(self, line, fields):
        """Add a line, of which a test sets some fields itself."""
        for name, value in fields.items():
            setattr(line, name, value)
        self.lines.append(line)
        return line

    def append(self, *messages, id=None, w=3, invoked=None, returned=None, **fields):
        """An append that was answered "ok"."""
        line = Append(0, invoked or self.now(), "ok", list(messages), w, first_id=id)
        line.returned = returned or self.now()
        return self._add(line, fields)

    def pending(self, *messages, id, w=3):
        self.append(*messages, id=id, w=w, outcome="pending")

    def refused(self, *messages, key=None):
        self.append(*messages, key=key, outcome="refused")

    def unknown(self, *messages, **fields):
        return self._add(Append(0, self.now(), "unknown", list(messages), 3), fields)

    def read(self, messages, node=M, first=1, **fields):
        line = Read(1, self.now(), node, "ok", first=first, returned=self.now())
        line.messages = None if messages is None else list(messages)
        return self._add(line, fields)

    def refused_read(self, node=M, first=1, **fields):
        self.read(None, node, first, outcome="refused", **fields)

    def unanswered_read(self, node=M, **fields):
        self._add(Read(1, self.now(), node, "unknown", given_up=self.now()), fields)

    def fault(self, what, node=None, within_s=None):
        self.lines.append(Fault(self.now(), what, node, within_s))

    def disks(self, *each, snapshot="end"):
        """Disks of the master and the secondaries, in order, at one moment; None is not seen."""
        at = self.now()
        for node, messages in zip(NODES, each, strict=False):
            if messages is not None:
                self.lines.append(Disk(at, snapshot, node, list(messages)))

    def hashed_disks(self, *each):
        """The same, told by hashes."""
        self.disks(*each)
        for disk, held in zip(self.lines[-len(each) :], each, strict=True):
            disk.messages, disk.last, disk.sha256 = None, len(held), digest(held)

    def data(self):
        return [msgspec.json.encode(line) for line in self.lines]

    def judge(self):
        return judge(self.data())

    def kinds(self):
        """Return the kinds of what was found, each once."""
        return list(dict.fromkeys(finding.kind for finding in self.judge().findings))


def digest(messages, first=1):
    """Return SHA-256 over entry lines as docs/internals/histories.md says it."""
    lines = [
        f'{{"id":{place},"message":{json.dumps(message, ensure_ascii=False)}}}\n'
        for place, message in enumerate(messages, first)
    ]
    return sha256("".join(lines).encode()).hexdigest()
