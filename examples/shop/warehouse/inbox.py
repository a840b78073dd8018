"""Consumers that apply each event once and in order. You can copy this module into any app.

One transaction holds an event's effect, its id and the consumer's checkpoint. The id makes a
duplicate harmless. The checkpoint says where to continue, even if the database has failed over.
"""

import json
import logging
import signal
import threading
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.db import OperationalError, close_old_connections, models, transaction
from django.db.models import Q

from replog import Client, Entry

Event = dict[str, Any]

DATABASE_RETRY_INTERVAL_S = 5


class InboxError(Exception):
    """The consumer cannot continue without skipping or repeating events."""


class InboxEvent(models.Model):
    consumer = models.CharField(max_length=64)
    # An entry's id would not do: a duplicate has a new one, and a restored log reuses old ones.
    event_id = models.UUIDField()

    class Meta:
        constraints = [
            models.UniqueConstraint(name="unique_inbox_event", fields=["consumer", "event_id"])
        ]


class Progress(models.Model):
    """The last entry that a consumer, or one of its partitions, has processed."""

    name = models.CharField(primary_key=True, max_length=64)
    checkpoint = models.CharField(max_length=64, default="")


@dataclass
class Receiver:
    """Applies the events of the topics that belong to one partition. The default has all topics."""

    consumer: str
    apply: Callable[[Event], None]
    partition: int = 0
    partitions: int = 1
    should_skip: Callable[[Entry], bool] | None = None
    expected: str = ""
    """The database has at least this checkpoint, unless it has lost transactions."""

    @property
    def name(self) -> str:
        suffix = f":{self.partition}of{self.partitions}" if self.partitions > 1 else ""
        return self.consumer + suffix

    def resume(self) -> str:
        """Return the stored checkpoint. A new partition starts at that of the whole consumer."""
        close_old_connections()  # Django itself replaces a broken connection only between requests.
        whole, _ = Progress.objects.get_or_create(name=self.consumer)
        own, _ = Progress.objects.get_or_create({"checkpoint": whole.checkpoint}, name=self.name)
        self.expected = own.checkpoint
        return self.expected

    def handle(self, entry: Entry) -> None:
        close_old_connections()
        with transaction.atomic():
            progress = Progress.objects.select_for_update().filter(name=self.name).first()
            if progress is None or progress.checkpoint < self.expected:
                # After a failure, `consume` calls `resume`, and delivers the lost entries again.
                raise InboxError(f"the database has lost transactions of {self.name}")
            if progress.checkpoint < entry.checkpoint:  # Otherwise another process came first.
                if self.should_apply(entry):
                    self.apply_once(json.loads(entry.message))
                progress.checkpoint = entry.checkpoint
                progress.save()
        self.expected = entry.checkpoint

    def should_apply(self, entry: Entry) -> bool:
        if zlib.crc32((entry.topic or "").encode()) % self.partitions != self.partition:
            return False
        key = {"consumer": self.consumer, "event_id": entry.json().get("event_id")}
        if self.should_skip is None or InboxEvent.objects.filter(**key).exists():
            return True  # `apply_once` drops a known event, even if `should_skip` would fail on it.
        return not self.should_skip(entry)

    def apply_once(self, event: Event) -> None:
        if event == {"erased": True}:
            return
        key = {"consumer": self.consumer, "event_id": event["event_id"]}
        _, is_new = InboxEvent.objects.get_or_create(**key)
        if is_new:
            self.apply({"type": None, **event})


def receive(
    consumer: str,
    topic: str,
    apply: Callable[[Event], None],
    *,
    accept_missing_history: bool = False,
    partition: int = 0,
    partitions: int = 1,
    should_skip: Callable[[Entry], bool] | None = None,
) -> None:
    """Call `apply` for each new event, in a transaction, until SIGTERM or Ctrl-C.

    A failing event is retried until it succeeds. An event without a `type` gets the type None.
    If the publisher shares this database, let `should_skip` return True for the event of a change
    that a failover has lost. Otherwise, the consumer applies it.

    Raises:
        TrimmedError: the log lacks entries that the consumer needs. A new one needs all entries,
            unless `accept_missing_history` lets it start at the oldest that remains.
    """
    if not 0 <= partition < partitions:
        raise ValueError(f"partition must be 0 or more, and below {partitions}, got {partition}")
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    receiver = Receiver(consumer, apply, partition, partitions, should_skip)
    with Client.from_env() as client:
        while not stop.is_set():
            try:
                client.consume(
                    receiver.name,
                    receiver.handle,
                    topic=topic,
                    after=receiver.resume,
                    if_new="start" if accept_missing_history else 1,
                    stop=stop,
                )
            except OperationalError:  # `consume` ends if it gets the lease during an outage.
                logging.getLogger(__name__).exception("%s waits for the database", receiver.name)
                stop.wait(DATABASE_RETRY_INTERVAL_S)


def checkpoint_at(client: Client, entry_id: int | None) -> str:
    """Return the checkpoint of an entry, even of a trimmed one. None means the last entry."""
    master = client.status().master
    if master is None or master.log_id is None:
        raise InboxError("no master is reachable at REPLOG_URL")
    entry_id = master.committed_id if entry_id is None else entry_id
    if not 0 <= entry_id <= master.committed_id:
        raise InboxError(f"there is no entry {entry_id}: the log ends at {master.committed_id}")
    return Entry(entry_id, "").with_checkpoint(master.log_id[:8]).checkpoint


def reset(consumer: str) -> None:
    """Make a consumer apply all events again. Empty its tables in the same transaction."""
    rows = Progress.objects.filter(Q(name=consumer) | Q(name__startswith=f"{consumer}:"))
    if not rows.update(checkpoint=""):
        raise InboxError(f"no consumer named {consumer} has run with this database")
    InboxEvent.objects.filter(consumer=consumer).delete()
