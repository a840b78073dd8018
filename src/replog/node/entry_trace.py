"""Log each step in the life of an entry at DEBUG, so that its id can be traced on all nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from replog.core.effects import (
    AnswerAppend,
    Effect,
    MakeVisible,
    Pending,
    Persist,
    Send,
    StoreCommitId,
    Stored,
)
from replog.core.events import (
    BatchesSent,
    Event,
    LinkClosed,
    LinkId,
    Persisted,
    Received,
    Written,
)
from replog.core.messages import (
    Acknowledgement,
    Batches,
)
from replog.core.types import EntryId, Head

_entry_log = logging.getLogger("replog.entry")

SINGLY_MAX = 1000
"""A longer range, as during catch-up, is logged as one line with its first and last id."""


class EntryTrace:
    """Writes the steps of entries to the logger `replog.entry`."""

    def __init__(
        self, head: EntryId, *, shown: EntryId, link_name: Callable[[LinkId], str]
    ) -> None:
        self._link_name = link_name
        self._written = head
        self._durable = head
        self._noted = shown
        self._shown = shown
        self._sent: dict[LinkId, EntryId] = {}
        self._acknowledged: dict[LinkId, EntryId] = {}

    @property
    def is_on(self) -> bool:
        return _entry_log.isEnabledFor(logging.DEBUG)

    def event(self, event: Event) -> None:
        """Log the steps that `event` reports."""
        match event:
            case Written(head):
                self._written = _step("written", self._written, head.last_id)
            case Persisted(head):  # Replicated batches are reported only once durable.
                self._written = _step("written", self._written, head.last_id)
                self._durable = _step("stored", self._durable, head.last_id)
            case BatchesSent(size=0):
                pass  # nothing could be read, so nothing was sent
            case BatchesSent(link, head):
                self._note_sent(link, head)
            case Received(link, Batches(_, after, head)):
                sender = self._link_name(link)
                _step(
                    "received", after.last_id, head.last_id, more=f" from {sender}", sender=sender
                )
            case Received(link, Acknowledgement(head)):
                before = self._acknowledged.get(link, EntryId(head.last_id - 1))
                sender = self._link_name(link)
                self._acknowledged[link] = _step(
                    "acknowledged", before, head.last_id, more=f" by {sender}", sender=sender
                )
            case LinkClosed(link):
                self._sent.pop(link, None)
                self._acknowledged.pop(link, None)
            case _:
                pass

    def _note_sent(self, link: LinkId, head: Head) -> None:
        before = self._sent.get(link, EntryId(head.last_id - 1))
        more = f" to {self._link_name(link)}"
        self._sent[link] = _step("sent", before, head.last_id, more=more)

    def effects(self, effects: Iterable[Effect]) -> None:
        """Log the steps that `effects` are about to perform."""
        for effect in effects:
            match effect:
                case Persist(first_id, messages):
                    _step("appended", EntryId(first_id - 1), EntryId(first_id + len(messages) - 1))
                case StoreCommitId(committed_id):
                    self._noted = _step("committed", self._noted, committed_id)
                case MakeVisible(committed_id):
                    self._shown = _step("shown", self._shown, committed_id)
                case Send(link, Batches(_, _, head)):
                    self._note_sent(link, head)
                case Send(link, Acknowledgement(head)):
                    before = self._acknowledged.get(link, EntryId(head.last_id - 1))
                    self._acknowledged[link] = _step(
                        "acknowledged", before, head.last_id, more=f" to {self._link_name(link)}"
                    )
                case AnswerAppend(_, Stored(first_id, last_id)):
                    _step("answered", EntryId(first_id - 1), last_id)
                case AnswerAppend(_, Pending(first_id, last_id)):
                    _step("answered", EntryId(first_id - 1), last_id, more=" as pending")
                case _:
                    pass


def _step(
    step: str, before: EntryId, last: EntryId, *, more: str = "", sender: str = ""
) -> EntryId:
    """Log `step` for each entry after `before` up to `last`, and return the higher id.

    Args:
        more: text added to the message after the step, but not to the record's `step` field.
        sender: the node whose message caused the step; it becomes the record's `sender` field.
    """
    fields = {"step": step, "sender": sender} if sender else {"step": step}
    if last - before > SINGLY_MAX:
        extra = {**fields, "entry_id": last}
        _entry_log.debug("entries %d to %d: %s%s", before + 1, last, step, more, extra=extra)
        return last
    for entry_id in range(before + 1, last + 1):
        extra = {**fields, "entry_id": entry_id}
        _entry_log.debug("entry %d: %s%s", entry_id, step, more, extra=extra)
    return max(before, last)
