"""Consumers that apply each event once and in order. Copy this module into one of your apps.

`consume_exactly_once` runs each entry in a transaction, and stores the consumer's checkpoint. This
module adds the event's id to that transaction, because the log can have an event twice.
"""

import json
import logging
import signal
import threading
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.db import InternalError, OperationalError, close_old_connections, models, transaction
from django.db.models import Q

from replog import CheckpointError, Client, Entry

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
    """The table of `consume_exactly_once`, with a row for each consumer or partition."""

    name = models.CharField(primary_key=True, max_length=64, db_column="consumer")
    checkpoint = models.CharField(max_length=64, default="")

    class Meta:
        db_table = "replog_checkpoints"


@dataclass
class Receiver:
    """Applies the events of the topics that belong to one partition. The default has all topics."""

    consumer: str
    apply: Callable[[Event], None]
    partition: int = 0
    partitions: int = 1
    should_skip: Callable[[Entry], bool] | None = None

    @property
    def name(self) -> str:
        suffix = f":{self.partition}of{self.partitions}" if self.partitions > 1 else ""
        return self.consumer + suffix

    def run(
        self, client: Client, topic: str, accept_missing_history: bool, stop: threading.Event
    ) -> None:
        """Consume until `stop` is set, or until a failover loses the consumer's row."""
        self.register()
        try:
            client.consume_exactly_once(
                self.name,
                self.handle,
                transaction=transaction.atomic,
                topic=topic,
                if_new="start" if accept_missing_history else 1,
                stop=stop,
            )
        except CheckpointError:
            if Progress.objects.filter(name=self.name).exists():
                raise
            # The event ids make it harmless to start over.
            logging.getLogger(__name__).warning("%s has lost its row, and starts over", self.name)

    def register(self) -> None:
        """Create the consumer's row. A new partition starts where the whole consumer stopped."""
        whole, _ = Progress.objects.get_or_create(name=self.consumer)
        Progress.objects.get_or_create({"checkpoint": whole.checkpoint}, name=self.name)

    def handle(self, entry: Entry, _connection: object = None) -> None:
        if self.should_apply(entry):
            self.apply_once(json.loads(entry.message))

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
                receiver.run(client, topic, accept_missing_history, stop)
            except OperationalError, InternalError:  # The database is down, or read-only.
                # The client itself waits only after a successful start.
                logging.getLogger(__name__).exception("%s waits for the database", receiver.name)
                close_old_connections()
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
