"""Check that reads agree with the log, never go backwards, and are not stale.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import inf

from replog.history.appends import Answer, AppendIndex
from replog.history.disk_losses import Losses
from replog.history.findings import Finding, Kind, quoted
from replog.history.parser import History, HistoryError
from replog.history.records import Disk, Read
from replog.history.reference_log import ReferenceLog


class Observations:
    """Compares observations (successful reads and disk snapshots) with the reference log.

    Attributes:
        reads: the successful reads of the history.
    """

    def __init__(
        self, history: History, log: ReferenceLog, appends: AppendIndex, *, master_wiped_at: float
    ) -> None:
        """`master_wiped_at` is the last time that the master lost its disk."""
        self._history, self._log, self._appends, self._master_wiped_at = (
            history,
            log,
            appends,
            master_wiped_at,
        )
        self.reads = [read for read in history.reads if read.outcome == "ok"]
        observations: list[Disk | Read] = [*self.reads, *history.disks]
        hashed = [observation for observation in observations if observation.messages is None]
        self._digests = log.digests([_id_range(observation) for observation in hashed])
        for observation in hashed:
            self._require_known(observation)
        of = appends.of
        send_times = (
            one.invoked if message is not None and (one := of.get(message)) else -inf
            for message in log.messages
        )
        self._sent_by = [-inf, *accumulate(send_times, max)]

    def _require_known(self, observation: Disk | Read) -> None:
        id_range = _id_range(observation)
        if id_range in self._digests or self._may_be_gone(observation):
            return
        if self._log.is_final and id_range[1] > len(self._log):
            return
        ids = range(id_range[0], id_range[1] + 1)
        unknown = next(entry_id for entry_id in ids if self._log.at(entry_id) is None)
        raise HistoryError(
            f"line {self._history.number(observation)}: sha256 covers id {unknown}, but no other "
            "line gives its message; include the messages in a read or disk record"
        )

    def check_reads(self) -> Iterator[Finding]:
        """Yield a finding for each read that differs from the log or returns an entry too early."""
        for read in self.reads:
            finding = self._compare(read) or self.too_early(read)
            if finding is not None:
                yield finding

    def check_disk(self, disk: Disk) -> Finding | None:
        """Return a finding if a disk's contents differ from the log."""
        return self._compare(disk)

    def too_early(self, observation: Disk | Read) -> Finding | None:
        """Return a finding if an observation has an entry that no client had sent yet.

        The observation must already be known to agree with the log.
        """
        last = last_of(observation)
        moment = observation.at if isinstance(observation, Disk) else observation.returned
        assert moment is not None, observation
        if (
            last < first_of(observation)
            or self._may_be_gone(observation)
            or self._sent_by[last] <= moment
        ):
            return None
        text = f"{observation.node} had an entry at or below id {last} before any client sent it"
        return Finding(Kind.PHANTOM, self._history.number(observation), text)

    def held(self, disk: Disk) -> int | None:
        """Return the id up to which a disk agrees with the log, or None if that is unknown."""
        if disk.messages is None:
            return disk.last if self._digests.get(_id_range(disk)) == disk.sha256 else None
        differs_at = self._log.differs_at(1, disk.messages)
        if differs_at is None:
            return len(disk.messages)
        return None if self._may_be_gone(disk) else differs_at - 1

    def _compare(self, observation: Disk | Read) -> Finding | None:
        """Return a finding if an observation differs from the log.

        Entries observed before the master lost its disk may legitimately be gone. For those
        observations, only gaps in the ids and entries that no client sent are reported.
        """
        ids = observation.ids if isinstance(observation, Read) else None
        found: tuple[Kind, str] | None = None
        if ids is not None and ids != list(
            range(first_of(observation), first_of(observation) + len(ids))
        ):
            found = Kind.NOT_A_PREFIX, f"returned ids that are not consecutive: {ids}"
        elif observation.messages is None:
            if self._digests.get(
                _id_range(observation)
            ) != observation.sha256 and not self._may_be_gone(observation):
                text = f"had different or additional entries in ids {first_of(observation)} to "
                found = Kind.NOT_A_PREFIX, f"{text}{observation.last}"
        else:
            entry_id = self._log.differs_at(first_of(observation), observation.messages)
            if entry_id is not None:
                found = self._explain(
                    observation, observation.messages[entry_id - first_of(observation)], entry_id
                )
        if found is None:
            return None
        kind, text = found
        return Finding(kind, self._history.number(observation), f"{observation.node} {text}")

    def _explain(
        self, observation: Disk | Read, message: str, entry_id: int
    ) -> tuple[Kind, str] | None:
        there = self._log.at(entry_id)
        actual = f"that id holds {quoted(there)}" if there is not None else "the log ends before it"
        text = f"had {quoted(message)} as id {entry_id}"
        if message not in self._appends.of:
            return Kind.PHANTOM, f"{text}, but no client sent it"
        if self._may_be_gone(observation):
            return None
        if message in self._log.ids_by_message:
            proper = self._log.ids_by_message[message]
            return Kind.NOT_A_PREFIX, f"{text}, but it is stored at id {proper}, and {actual}"
        return Kind.TAKEN_BACK, f"{text}, but it is no longer in the log, and {actual}"

    def _may_be_gone(self, observation: Disk | Read) -> bool:
        moment = observation.at if isinstance(observation, Disk) else observation.invoked
        return moment <= self._master_wiped_at


def first_of(observation: Disk | Read) -> int:
    return observation.first if isinstance(observation, Read) else 1


def last_of(observation: Disk | Read) -> int:
    """Return the last id of an observation, or `first - 1` if it is empty."""
    if observation.messages is None:
        assert observation.last is not None, observation
        return observation.last
    return first_of(observation) - 1 + len(observation.messages)


def _id_range(observation: Disk | Read) -> tuple[int, int]:
    return first_of(observation), last_of(observation)


def check_freshness(
    history: History, appends: AppendIndex, reads: Sequence[Read], shown: Losses, held: Losses
) -> Iterator[Finding]:
    """Yield a finding for each read that lacks entries which its node was required to return.

    A node must return at least what it returned before. The master must also return everything that
    was acknowledged, or read from any node.

    Args:
        shown: the faults that allow a node to return less than before.
        held: the faults that allow a node to have lost stored entries.
    """
    answers = appends.answers
    ends = sorted(reads, key=lambda read: read.returned or 0.0)
    floors = {node: _ReadMinimums() for node in history.nodes}
    answered = ended = 0
    for read in sorted(reads, key=lambda read: read.invoked):
        while answered < len(answers) and answers[answered].returned < read.invoked:
            _record_answer(history, floors, held, answers[answered])
            answered += 1
        while ended < len(ends) and (ends[ended].returned or 0.0) < read.invoked:
            _record_read(history, floors, shown, ends[ended])
            ended += 1
        assert read.returned is not None, read
        floor = floors[read.node]
        if not read.is_whole:
            continue
        last = last_of(read)
        if floor.shown > last and floor.shown_since == shown.since(read.node, read.returned):
            text = (
                f"{read.node} returned entries up to id {last}, but an earlier read returned "
                f"entries up to id {floor.shown}"
            )
            yield Finding(Kind.WENT_BACKWARDS, history.number(read), text)
        elif floor.answered > last and (
            (read.has_master or read.node == history.nodes[0])
            and floor.answered_since == held.since(read.node, read.returned)
        ):
            text = f"{read.node} returned entries up to id {last}, but "
            text += f"id {floor.answered} had already been acknowledged or read"
            yield Finding(Kind.STALE, history.number(read), text)


class _ReadMinimums:
    """The ids that a node's reads must reach, and the time of the last fault that reset each."""

    __slots__ = ("answered", "answered_since", "shown", "shown_since")

    def __init__(self) -> None:
        self.answered = self.shown = 0
        self.answered_since = self.shown_since = -inf


def _record_answer(
    history: History, floors: dict[str, _ReadMinimums], held: Losses, answer: Answer
) -> None:
    """Require the master to serve an acknowledged entry, and every node if `w` covered them all."""
    nodes = history.nodes
    for node in nodes if answer.copies >= len(nodes) else nodes[:1]:
        floor, since = floors[node], held.since(node, answer.returned)
        if since != floor.answered_since:
            floor.answered, floor.answered_since = 0, since
        if answer.invoked > since and answer.last > floor.answered:
            floor.answered = answer.last


def _record_read(
    history: History, floors: dict[str, _ReadMinimums], shown: Losses, read: Read
) -> None:
    """Require the read's node and the master to serve its entries, which must be committed."""
    assert read.returned is not None, read
    floor, since = floors[read.node], shown.since(read.node, read.returned)
    if since != floor.shown_since:
        floor.shown, floor.shown_since = 0, since
    last = last_of(read)
    if read.invoked > since and last >= read.first:
        floor.shown = max(floor.shown, last)
        master = history.nodes[0]
        if shown.since(master, read.returned) == floors[master].answered_since == -inf:
            floors[master].answered = max(floors[master].answered, last)
