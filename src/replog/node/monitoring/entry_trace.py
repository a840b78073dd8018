"""Log each step in the life of an entry at DEBUG, so that its id can be traced on all nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from replog.core.effects import (
    AnswerAppend,
    AppendPending,
    Effect,
    MakeVisible,
    Persist,
    Send,
    StoreCommitId,
    Stored,
)
from replog.core.events import BatchesSent, Event, LinkClosed, LinkId, Persisted, Received, Written
from replog.core.messages import Acknowledgement, Batches
from replog.core.types import EntryId, Head

_entry_log = logging.getLogger("replog.entry")

PER_ENTRY_LINES_MAX = 1000
"""A range of more entries than this is logged as one line, instead of one line per entry."""


class EntryTrace:
    """Logs each step of an entry (written, sent, committed and so on) to `replog.entry`."""

    def __init__(
        self, last_id: EntryId, *, visible_id: EntryId, link_name: Callable[[LinkId], str]
    ) -> None:
        self._link_name = link_name
        self._written_id = last_id
        self._durable_id = last_id
        self._committed_id = visible_id
        self._visible_id = visible_id
        self._sent_ids: dict[LinkId, EntryId] = {}
        self._acknowledged_ids: dict[LinkId, EntryId] = {}

    @property
    def is_enabled(self) -> bool:
        return _entry_log.isEnabledFor(logging.DEBUG)

    def log_event(self, event: Event) -> None:
        """Log the steps that `event` reports."""
        match event:
            case Written(head):
                self._written_id = _log_step("written", self._written_id, head.last_id)
            case Persisted(head):  # Replicated batches are reported only once durable.
                self._written_id = _log_step("written", self._written_id, head.last_id)
                self._durable_id = _log_step("stored", self._durable_id, head.last_id)
            case BatchesSent(size=0):
                pass  # nothing could be read, so nothing was sent
            case BatchesSent(link, head):
                self._log_sent(link, head)
            case Received(link, Batches(_, after, head)):
                sender = self._link_name(link)
                _log_step(
                    "received", after.last_id, head.last_id, suffix=f" from {sender}", sender=sender
                )
            case Received(link, Acknowledgement(head)):
                previous_id = self._acknowledged_ids.get(link, EntryId(head.last_id - 1))
                sender = self._link_name(link)
                self._acknowledged_ids[link] = _log_step(
                    "acknowledged", previous_id, head.last_id, suffix=f" by {sender}", sender=sender
                )
            case LinkClosed(link):
                self._sent_ids.pop(link, None)
                self._acknowledged_ids.pop(link, None)
            case _:
                pass

    def _log_sent(self, link: LinkId, head: Head) -> None:
        previous_id = self._sent_ids.get(link, EntryId(head.last_id - 1))
        suffix = f" to {self._link_name(link)}"
        self._sent_ids[link] = _log_step("sent", previous_id, head.last_id, suffix=suffix)

    def log_effects(self, effects: Iterable[Effect]) -> None:
        """Log the steps that `effects` are about to perform."""
        for effect in effects:
            match effect:
                case Persist(first_id, messages):
                    _log_step(
                        "appended", EntryId(first_id - 1), EntryId(first_id + len(messages) - 1)
                    )
                case StoreCommitId(committed_id):
                    self._committed_id = _log_step("committed", self._committed_id, committed_id)
                case MakeVisible(committed_id):
                    self._visible_id = _log_step("shown", self._visible_id, committed_id)
                case Send(link, Batches(_, _, head)):
                    self._log_sent(link, head)
                case Send(link, Acknowledgement(head)):
                    previous_id = self._acknowledged_ids.get(link, EntryId(head.last_id - 1))
                    self._acknowledged_ids[link] = _log_step(
                        "acknowledged",
                        previous_id,
                        head.last_id,
                        suffix=f" to {self._link_name(link)}",
                    )
                case AnswerAppend(_, Stored(first_id, last_id)):
                    _log_step("answered", EntryId(first_id - 1), last_id)
                case AnswerAppend(_, AppendPending(first_id, last_id)):
                    _log_step("answered", EntryId(first_id - 1), last_id, suffix=" as pending")
                case _:
                    pass


def _log_step(
    step: str, previous_id: EntryId, last_id: EntryId, *, suffix: str = "", sender: str = ""
) -> EntryId:
    """Log `step` for each entry after `previous_id` up to `last_id`, and return the higher id.

    Args:
        suffix: text added to the message after the step, but not to the record's `step` field.
        sender: the node whose message caused the step; it becomes the record's `sender` field.
    """
    fields = {"step": step, "sender": sender} if sender else {"step": step}
    if last_id - previous_id > PER_ENTRY_LINES_MAX:
        extra = {**fields, "entry_id": last_id}
        _entry_log.debug(
            "entries %d to %d: %s%s", previous_id + 1, last_id, step, suffix, extra=extra
        )
        return last_id
    for entry_id in range(previous_id + 1, last_id + 1):
        extra = {**fields, "entry_id": entry_id}
        _entry_log.debug("entry %d: %s%s", entry_id, step, suffix, extra=extra)
    return max(previous_id, last_id)
