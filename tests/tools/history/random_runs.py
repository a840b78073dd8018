"""Generate random histories of a correct log.

PURE. The log is modelled as a list, and each node as the number of entries that it stores and the
number that it serves. Operations overlap, and an abandoned append may be stored much later.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.tools.history.records import (
    AppendRecord,
    DiskRecord,
    FaultRecord,
    NodesRecord,
    ReadRecord,
)
from tests.tools.history.builder import NODES, M, digest

SECONDARIES = NODES[1:]


@dataclass
class SentAppend:
    """An append that is in flight, or was abandoned but may still be stored.

    Attributes:
        waiting: the record of each attempt that has no response yet.
        attempts: the number of attempts that were not refused.
        first_id: the id of the first message, set at time `stored`.
    """

    messages: list[str]
    key: str | None
    waiting: list[AppendRecord]
    attempts: int = 0
    stored: float = 0.0
    first_id: int | None = None

    @property
    def last_id(self):
        assert self.first_id is not None
        return self.first_id + len(self.messages) - 1


class RandomRun:
    """One random history, with its records in the order in which clients wrote them.

    A plain run uses no hashes, never wipes the master, and ends with an acknowledged append.
    """

    def __init__(self, random, steps, *, is_plain=False):
        self._random = random
        self._has_hashes = not is_plain
        self.nodes = NODES
        self.log = []
        self.lines = [NodesRecord(list(NODES))]
        self._ends = [0]
        self._stored_counts = dict.fromkeys(NODES, 0)
        self._visible_counts = dict.fromkeys(NODES, 0)
        self._sent = []
        self._reading = []
        self._now = 0.0
        self._message_count = 0
        actions = (
            [self._begin] * 6
            + [self._store] * 6
            + [self._replicate] * 6
            + [self._respond] * 6
            + [self._begin_read, self._end_read] * 4
            + [
                self._retry,
                self._give_up,
                self._refuse,
                self._lose_power,
                self._wipe,
                self._snapshot_disks,
            ]
            + ([] if is_plain else [self._wipe_master])
        )
        for _ in range(steps):
            self._now += random.choice((0.0, 0.001, 0.5))
            random.choice(actions)()
        if is_plain:
            self._settle()
        self._end()

    def _begin(self):
        count = self._random.choice((1, 1, 3))
        messages = [f"{self._message_count + item} é\n" for item in range(count)]
        self._message_count += count
        key = f"key {self._message_count}" if self._random.random() < 0.5 else None
        sent = SentAppend(messages, key, [])
        self._sent.append(sent)
        self._attempt(sent)

    def _attempt(self, sent):
        w = self._random.randint(1, 3)
        sent.attempts += 1
        sent.waiting.append(AppendRecord(0, self._now, "unknown", sent.messages, w, key=sent.key))

    def _retry(self):
        keyed = [sent for sent in self._sent if sent.key is not None]
        if keyed:
            self._attempt(self._random.choice(keyed))

    def _store(self):
        waiting = [sent for sent in self._sent if sent.first_id is None and sent.attempts]
        if waiting:
            sent = self._random.choice(waiting)
            sent.first_id, sent.stored = len(self.log) + 1, self._now
            self.log += sent.messages
            self._ends.append(len(self.log))
            self._stored_counts[M] = self._visible_counts[M] = len(self.log)

    def _replicate(self):
        node = self._random.choice(SECONDARIES)
        if self._random.random() < 0.5:
            ends = [end for end in self._ends if end >= self._stored_counts[node]]
            self._stored_counts[node] = self._random.choice(ends)
        else:
            self._visible_counts[node] = self._random.randint(
                self._visible_counts[node], self._stored_counts[node]
            )

    def _take_attempt(self):
        waiting = [(sent, line) for sent in self._sent for line in sent.waiting]
        if not waiting:
            return None
        sent, line = self._random.choice(waiting)
        sent.waiting = [item for item in sent.waiting if item is not line]
        return sent, line

    def _respond(self):
        if (taken := self._take_attempt()) is not None:
            sent, line = taken
            if sent.first_id is None:
                sent.waiting.append(line)
                return
            copies = sum(stored >= sent.last_id for stored in self._stored_counts.values())
            line.outcome = "ok" if copies >= line.w else "pending"
            line.first_id, line.returned = sent.first_id, self._now
            self.lines.append(line)

    def _give_up(self):
        if (taken := self._take_attempt()) is not None:
            taken[1].given_up = self._now
            self.lines.append(taken[1])

    def _refuse(self):
        if (taken := self._take_attempt()) is not None:
            sent, line = taken
            if sent.first_id is not None and line.invoked <= sent.stored:
                sent.waiting.append(line)  # this attempt may be the one that was stored
                return
            sent.attempts -= 1
            line.outcome, line.returned = "refused", self._now
            self.lines.append(line)

    def _begin_read(self):
        node = self._random.choice(NODES)
        first = self._random.choice((1, 1, self._random.randint(1, len(self.log) + 3)))
        has_master = self._random.random() < 0.7
        read = ReadRecord(1, self._now, node, "ok", first=first, has_master=has_master)
        if has_master:
            self._visible_counts[node] = self._stored_counts[node]
        visible = self.log[first - 1 : self._visible_counts[node]]
        if visible and self._random.random() < 0.3:
            read.is_whole = False
            visible = visible[: self._random.randint(0, len(visible))]
        if self._has_hashes and self._random.random() < 0.3:
            read.last, read.sha256 = first - 1 + len(visible), digest(visible, first)
        else:
            read.messages = visible
        self._reading.append(read)

    def _end_read(self):
        if self._reading:
            read = self._reading.pop(self._random.randrange(len(self._reading)))
            read.returned = self._now
            self.lines.append(read)

    def _lose_power(self):
        node = self._random.choice(SECONDARIES)
        self._visible_counts[node] = self._random.randint(0, self._visible_counts[node])
        self._fault("lost-power", node)

    def _wipe(self):
        if self._random.random() < 0.3:
            node = self._random.choice(SECONDARIES)
            self._visible_counts[node] = self._stored_counts[node] = 0
            self._fault("wiped", node)

    def _wipe_master(self):
        """Wipe the master and restore it from the secondary with the longest log.

        Waiting clients get no response. A lost append is stored again only if it is retried.
        """
        if self._random.random() < 0.3:
            kept = max(self._stored_counts[node] for node in SECONDARIES)
            self._stored_counts[M] = self._visible_counts[M] = kept
            self.log = self.log[:kept]
            self._ends = [end for end in self._ends if end <= kept]
            self._reading = [read for read in self._reading if read.node != M]
            for sent in self._sent:
                for line in sent.waiting:
                    line.given_up = self._now
                self.lines += sent.waiting
                sent.waiting = []
                if sent.first_id is None or sent.first_id > kept:
                    sent.first_id, sent.attempts = None, 0
            self._fault("wiped", M)

    def _fault(self, what, node):
        self._now += 0.001  # keeps reads before and after it distinguishable
        self.lines.append(FaultRecord(self._now, what, node))
        self._now += 0.001

    def _snapshot_disks(self, snapshot=None):
        self._now += 0.001
        name = snapshot or f"at {self._now}"
        for node in NODES:
            stored = self.log[: self._stored_counts[node]]
            disk = DiskRecord(self._now, name, node)
            if self._has_hashes and self._random.random() < 0.2:
                disk.last, disk.sha256 = len(stored), digest(stored)
            else:
                disk.messages = stored
            self.lines.append(disk)
        self._now += 0.001

    def _settle(self):
        """Append once more without concurrency, so that the last entry is acknowledged."""
        self._sent = [sent for sent in self._sent if sent.first_id is not None]
        self._now += 1
        self._begin()
        self._store()
        self._stored_counts = dict.fromkeys(NODES, len(self.log))
        while any(sent.waiting for sent in self._sent):
            self._respond()

    def _end(self):
        while self._reading:
            self._end_read()
        for sent in self._sent:
            self.lines += sent.waiting
        self._stored_counts = dict.fromkeys(NODES, len(self.log))
        self._has_hashes = False
        self._snapshot_disks("end")
