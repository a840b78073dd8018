"""Check that reads agree with the log, never go backwards, and are not stale.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import inf

from replog.tools.history.appends import AppendAcknowledgement, AppendIndex
from replog.tools.history.disk_losses import DataLosses
from replog.tools.history.findings import FindingKind, HistoryFinding, quote_message
from replog.tools.history.parser import History, HistoryError
from replog.tools.history.records import DiskRecord, ReadRecord
from replog.tools.history.reference_log import ReferenceLog


class Observations:
    """Compares observations (successful reads and disk snapshots) with the reference log.

    Attributes:
        reads: the successful reads of the history.
    """

    def __init__(
        self, history: History, log: ReferenceLog, appends: AppendIndex, *, master_wiped_at: float
    ) -> None:
        """Index the observations. `master_wiped_at` is when the master last lost its disk."""
        self._history = history
        self._log = log
        self._appends = appends
        self._master_wiped_at = master_wiped_at
        self.reads = [read for read in history.reads if read.outcome == "ok"]
        observations: list[DiskRecord | ReadRecord] = [*self.reads, *history.disks]
        hashed = [observation for observation in observations if observation.messages is None]
        self._digests = log.digests([_id_range(observation) for observation in hashed])
        for observation in hashed:
            self._require_known_messages(observation)
        by_message = appends.by_message
        senders = (None if message is None else by_message.get(message) for message in log.messages)
        send_times = (logical.invoked_at if logical else -inf for logical in senders)
        self._latest_send_times = [-inf, *accumulate(send_times, max)]

    def _require_known_messages(self, observation: DiskRecord | ReadRecord) -> None:
        id_range = _id_range(observation)
        if id_range in self._digests or self._predates_master_wipe(observation):
            return
        if self._log.is_final and id_range[1] > len(self._log):
            return
        ids = range(id_range[0], id_range[1] + 1)
        unknown = next(entry_id for entry_id in ids if self._log.message_at(entry_id) is None)
        raise HistoryError(
            f"line {self._history.line_number(observation)}: the field `sha256` covers id "
            f"{unknown}, but no other line gives its message; include the messages in a read or "
            "disk record"
        )

    def check_reads(self) -> Iterator[HistoryFinding]:
        """Yield a finding for each read that differs from the log or returns an entry too early."""
        for read in self.reads:
            finding = self._compare(read) or self.check_no_unsent_entries(read)
            if finding is not None:
                yield finding

    def check_disk(self, disk: DiskRecord) -> HistoryFinding | None:
        """Return a finding if a disk's contents differ from the log."""
        return self._compare(disk)

    def check_no_unsent_entries(
        self, observation: DiskRecord | ReadRecord
    ) -> HistoryFinding | None:
        """Return a finding if an observation has an entry that no client had sent yet.

        The observation must already be known to agree with the log.
        """
        last = last_observed_id(observation)
        moment = observation.at if isinstance(observation, DiskRecord) else observation.returned
        assert moment is not None, observation
        if (
            last < first_observed_id(observation)
            or self._predates_master_wipe(observation)
            or self._latest_send_times[last] <= moment
        ):
            return None
        text = f"{observation.node} had an entry at or below id {last} before any client sent it"
        return HistoryFinding(FindingKind.PHANTOM, self._history.line_number(observation), text)

    def matching_prefix_length(self, disk: DiskRecord) -> int | None:
        """Return the id up to which a disk agrees with the log, or None if that is unknown."""
        if disk.messages is None:
            return disk.last if self._digests.get(_id_range(disk)) == disk.sha256 else None
        differs_at = self._log.first_difference(1, disk.messages)
        if differs_at is None:
            return len(disk.messages)
        return None if self._predates_master_wipe(disk) else differs_at - 1

    def _compare(self, observation: DiskRecord | ReadRecord) -> HistoryFinding | None:
        """Return a finding if an observation differs from the log.

        Entries observed before the master lost its disk may legitimately be gone. For those
        observations, only gaps in the ids and entries that no client sent are reported.
        """
        ids = observation.ids if isinstance(observation, ReadRecord) else None
        mismatch: tuple[FindingKind, str] | None = None
        if ids is not None and ids != list(
            range(first_observed_id(observation), first_observed_id(observation) + len(ids))
        ):
            mismatch = FindingKind.NOT_A_PREFIX, f"returned ids that are not consecutive: {ids}"
        elif observation.messages is None:
            if self._digests.get(
                _id_range(observation)
            ) != observation.sha256 and not self._predates_master_wipe(observation):
                ids_read = f"{first_observed_id(observation)} to {observation.last}"
                text = f"had entries in ids {ids_read} that do not match the reference log"
                mismatch = FindingKind.NOT_A_PREFIX, text
        else:
            entry_id = self._log.first_difference(
                first_observed_id(observation), observation.messages
            )
            if entry_id is not None:
                mismatch = self._explain_mismatch(
                    observation,
                    observation.messages[entry_id - first_observed_id(observation)],
                    entry_id,
                )
        if mismatch is None:
            return None
        kind, text = mismatch
        return HistoryFinding(
            kind, self._history.line_number(observation), f"{observation.node} {text}"
        )

    def _explain_mismatch(
        self, observation: DiskRecord | ReadRecord, message: str, entry_id: int
    ) -> tuple[FindingKind, str] | None:
        stored_message = self._log.message_at(entry_id)
        actual = (
            f"that id holds {quote_message(stored_message)}"
            if stored_message is not None
            else "the log ends before it"
        )
        text = f"had {quote_message(message)} as id {entry_id}"
        if message not in self._appends.by_message:
            return FindingKind.PHANTOM, f"{text}, but no client sent it"
        if self._predates_master_wipe(observation):
            return None
        if message in self._log.ids_by_message:
            stored_id = self._log.ids_by_message[message]
            return (
                FindingKind.NOT_A_PREFIX,
                f"{text}, but it is stored at id {stored_id}, and {actual}",
            )
        return FindingKind.TAKEN_BACK, f"{text}, but it is no longer in the log, and {actual}"

    def _predates_master_wipe(self, observation: DiskRecord | ReadRecord) -> bool:
        moment = observation.at if isinstance(observation, DiskRecord) else observation.invoked
        return moment <= self._master_wiped_at


def first_observed_id(observation: DiskRecord | ReadRecord) -> int:
    return observation.first if isinstance(observation, ReadRecord) else 1


def last_observed_id(observation: DiskRecord | ReadRecord) -> int:
    """Return the last id of an observation, or `first - 1` if it is empty."""
    if observation.messages is None:
        assert observation.last is not None, observation
        return observation.last
    return first_observed_id(observation) - 1 + len(observation.messages)


def _id_range(observation: DiskRecord | ReadRecord) -> tuple[int, int]:
    return first_observed_id(observation), last_observed_id(observation)


def check_freshness(
    history: History,
    appends: AppendIndex,
    reads: Sequence[ReadRecord],
    visibility_losses: DataLosses,
    disk_losses: DataLosses,
) -> Iterator[HistoryFinding]:
    """Yield a finding for each read that lacks entries which its node was required to return.

    A node must return at least what it returned before. A fixed master and a linearizable read must
    also return everything that was acknowledged, or read from any node.

    Args:
        visibility_losses: the faults that allow a node to return less than before.
        disk_losses: the faults that allow a node to have lost stored entries.
    """
    acknowledgements = appends.acknowledgements
    reads_by_return_time = sorted(reads, key=lambda read: read.returned or 0.0)
    floors = {node: _ReadLowerBounds() for node in history.nodes}
    next_ack = next_read = committed_id = 0
    for read in sorted(reads, key=lambda read: read.invoked):
        while (
            next_ack < len(acknowledgements) and acknowledgements[next_ack].returned < read.invoked
        ):
            _record_acknowledgement(history, floors, disk_losses, acknowledgements[next_ack])
            committed_id = max(committed_id, acknowledgements[next_ack].last_id)
            next_ack += 1
        while (
            next_read < len(reads_by_return_time)
            and (reads_by_return_time[next_read].returned or 0.0) < read.invoked
        ):
            earlier = reads_by_return_time[next_read]
            _record_read(history, floors, visibility_losses, earlier)
            if last_observed_id(earlier) >= earlier.first:
                committed_id = max(committed_id, last_observed_id(earlier))
            next_read += 1
        assert read.returned is not None, read
        floor = floors[read.node]
        if not read.is_whole:
            continue
        last = last_observed_id(read)
        if floor.visible_id > last and floor.visible_since == visibility_losses.last_loss_at(
            read.node, read.returned
        ):
            text = (
                f"{read.node} returned entries up to id {last}, but an earlier read returned "
                f"entries up to id {floor.visible_id}"
            )
            yield HistoryFinding(FindingKind.WENT_BACKWARDS, history.line_number(read), text)
        elif (
            floor.acknowledged_id > last
            and (read.has_master or read.node == history.master)
            and floor.acknowledged_since == disk_losses.last_loss_at(read.node, read.returned)
        ):
            text = f"{read.node} returned entries up to id {last}, but "
            text += f"id {floor.acknowledged_id} had already been acknowledged or read"
            yield HistoryFinding(FindingKind.STALE, history.line_number(read), text)
        elif read.is_linearizable and committed_id > last and disk_losses.master_wiped_at == -inf:
            text = f"a linearizable read of {read.node} returned entries up to id {last}, but "
            text += f"id {committed_id} had already been acknowledged or read"
            yield HistoryFinding(FindingKind.STALE, history.line_number(read), text)


class _ReadLowerBounds:
    """The ids that a node's next read must reach, and when data loss last reset them."""

    __slots__ = ("acknowledged_id", "acknowledged_since", "visible_id", "visible_since")

    def __init__(self) -> None:
        self.acknowledged_id = self.visible_id = 0
        self.acknowledged_since = self.visible_since = -inf


def _record_acknowledgement(
    history: History,
    floors: dict[str, _ReadLowerBounds],
    disk_losses: DataLosses,
    acknowledgement: AppendAcknowledgement,
) -> None:
    """Record that later reads of a fixed master must include an acknowledged entry.

    If the write concern covered all nodes, the same applies to reads of every node.
    """
    nodes = history.nodes
    masters = () if history.master is None else (history.master,)
    for node in nodes if acknowledgement.node_count >= len(nodes) else masters:
        floor = floors[node]
        since = disk_losses.last_loss_at(node, acknowledgement.returned)
        if since != floor.acknowledged_since:
            floor.acknowledged_id = 0
            floor.acknowledged_since = since
        if acknowledgement.invoked_at > since and acknowledgement.last_id > floor.acknowledged_id:
            floor.acknowledged_id = acknowledgement.last_id


def _record_read(
    history: History,
    floors: dict[str, _ReadLowerBounds],
    visibility_losses: DataLosses,
    read: ReadRecord,
) -> None:
    """Record that later reads of this node and of a fixed master must include a read's entries."""
    assert read.returned is not None, read
    floor = floors[read.node]
    since = visibility_losses.last_loss_at(read.node, read.returned)
    if since != floor.visible_since:
        floor.visible_id = 0
        floor.visible_since = since
    last = last_observed_id(read)
    if read.invoked > since and last >= read.first:
        floor.visible_id = max(floor.visible_id, last)
        master = history.master
        if master is not None and (
            visibility_losses.last_loss_at(master, read.returned)
            == floors[master].acknowledged_since
            == -inf
        ):
            floors[master].acknowledged_id = max(floors[master].acknowledged_id, last)
