"""One run of `replog import`: stage the new files, and let the outbox relay append them."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from pathlib import Path
from typing import IO, Final, NamedTuple, NoReturn, Protocol

import replog
from replog.common.exit_codes import CommandError, ExitCode, fail
from replog.common.printing import format_count
from replog.config.settings import Settings
from replog.core.errors import ReplogError
from replog.tools.importer.entries import NewEntry
from replog.tools.importer.log_history import HistorySource, LogHistory
from replog.tools.importer.options import ImportOptions
from replog.tools.importer.plan import ImportPlan, OverlapPolicy
from replog.tools.importer.preview import ImportPreview
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.state import (
    FileStatus,
    ImportState,
    KnownFile,
    StoredBatch,
    is_out_of_space,
    open_state,
    state_path,
)
from replog.tools.outbox.database import DatabaseError
from replog.tools.outbox.limits import fetch_limits
from replog.tools.outbox.monitor import RelayMonitor
from replog.tools.outbox.relay import Relay
from replog.tools.outbox.table import BadRowError

_NOTHING_APPENDED: Final = "This command appended nothing."
_CANNOT_CONTINUE: Final = (
    "the unfinished import cannot continue, because the log may have lost some of its entries in a "
    "restore or a take-over"
)
_RATE_LIMIT_ADVICE: Final = (
    "live events with the same token name are refused meanwhile, so give bulk jobs a separate "
    "token name. You can stop this import, and continue it with another token"
)


class Progress(Protocol):
    """Tells the user what a job is doing."""

    def show(self, step: str, done: int, total: int) -> None: ...

    def note(self, text: str) -> None: ...


class ImportResult(NamedTuple):
    """The number of new entries and of those that were imported earlier, and the first new one."""

    appended: int
    earlier: int
    example: NewEntry | None = None


class AbandonedImport(NamedTuple):
    """Of `total` records, the log stored the first `confirmed`, and maybe the next `in_doubt`.

    Attributes:
        may_be_lost: a recovery may have lost any of those records since.
    """

    files: list[KnownFile]
    total: int
    confirmed: int
    in_doubt: int
    may_be_lost: bool


class DeliveryError(ReplogError):
    """The staged records cannot be sent now."""


class _LogRecoveredError(Exception):
    """The log got a new id while a batch was sent, so that batch may be among the lost entries."""

    def __init__(self, log: LogHistory) -> None:
        super().__init__()
        self.log = log


class ImportJob:
    """Call one of `run`, the previews and `abandon`, and then `close`.

    Attributes:
        outcome: where the import stands if it fails now, and what the user can do then.
    """

    def __init__(
        self,
        client: replog.Client,
        history: HistorySource,
        progress: Progress,
        directory: Path,
        options: ImportOptions,
        *,
        w: replog.WriteConcern | None,
        policy: OverlapPolicy,
    ) -> None:
        self._client = client
        self._history = history
        self._progress = progress
        self._directory = directory
        self._options = options
        self._w = w
        self._policy = policy
        self._resources = ExitStack()
        self.outcome = _NOTHING_APPENDED

    def close(self) -> None:
        self._resources.close()

    def run(self, files: Sequence[str]) -> ImportResult:
        """Import `files`. Without any, finish the import that is staged."""
        log, states = self._open_states(creates_current=True)
        plan = ImportPlan(self._options, self._policy, self._progress.note)
        state = self._add_states(plan, log, states) or states[log.log_id]
        if files and (sources := plan.select_new(self._open_sources(files, self._directory))):
            self._stage(state, plan, sources)
        total = state.total()
        remaining = state.remaining()
        example = state.next_entry()
        earlier = plan.already_imported + total - remaining
        if example is None:
            state.finish()  # An earlier command may have been killed while it cleaned up.
            if not files:
                self._fail_without_unfinished_import()
            _require_records(earlier)
            return ImportResult(0, earlier)
        while state.remaining():
            try:
                self._deliver(state, log.log_id, has_input=bool(files))
            except _LogRecoveredError as recovery:
                # The relay sends the batch again with its key, so the log stores it once.
                log = recovery.log
                self._require_confirmed_entries(state, log)
        state.finish()
        return ImportResult(remaining, earlier, example)

    def preview(self, files: Sequence[str], preview: ImportPreview) -> ImportResult:
        """Return the counts that `run` would, and add the new entries to `preview`."""
        plan = ImportPlan(self._options, self._policy, self._progress.note)
        log, states = self._open_states(creates_current=False)
        message_bytes_max = fetch_limits(self._client).message_bytes_max
        total = remaining = 0
        if unfinished := self._add_states(plan, log, states):
            total = unfinished.total()
            remaining = unfinished.remaining()
        count = remaining + self._count_new(plan, files, message_bytes_max, preview)
        earlier = plan.already_imported + total - remaining
        _require_records(count + earlier)
        return ImportResult(count, earlier)

    def preview_offline(self, files: Sequence[str], preview: ImportPreview) -> ImportResult:
        """Like `preview`, but assume the default limits and no earlier import."""
        plan = ImportPlan(self._options, self._policy, self._progress.note)
        count = self._count_new(plan, files, Settings.message_bytes_max, preview)
        _require_records(count + plan.already_imported)
        return ImportResult(count, plan.already_imported)

    def abandon(self) -> Iterator[AbandonedImport]:
        """Drop each unfinished import into the log, and then yield it."""
        log, states = self._open_states(creates_current=False)
        has_abandoned = False
        for log_id, state in reversed(states.items()):
            total = state.total()
            remaining = state.remaining()
            in_doubt = state.in_doubt()
            files = state.staged_files()
            may_be_lost = not _can_continue(state, log, is_current=log_id == log.log_id)
            state.finish()
            if remaining:
                has_abandoned = True
                yield AbandonedImport(files, total, total - remaining, in_doubt, may_be_lost)
        if not has_abandoned:
            self._fail_without_unfinished_import()

    def _count_new(
        self, plan: ImportPlan, files: Sequence[str], message_bytes_max: int, preview: ImportPreview
    ) -> int:
        sources = plan.select_new(self._open_sources(files, None))
        new = plan.read(sources, message_bytes_max, self._open_spool(None), preview.add)
        return sum(file.count for file, _ in new)

    def _stage(self, state: ImportState, plan: ImportPlan, sources: Sequence[Source]) -> None:
        message_bytes_max = fetch_limits(self._client).message_bytes_max
        try:
            spool = self._open_spool(self._directory)
            with spool, state.staging(message_bytes_max):
                new = plan.read(
                    sources, message_bytes_max, spool, lambda _, rows: state.add_entries(rows)
                )
                for file, hashes in new:
                    state.add_file(file, hashes)
        except DatabaseError as error:
            if not is_out_of_space(error):
                raise
            raise DatabaseError(
                f"{error}; the state needs room for all records, so free some space, import fewer "
                "files at once, or move the state directory and give the new path with --state"
            ) from error

    def _deliver(self, state: ImportState, log_id: str, *, has_input: bool) -> None:
        """Append all staged records. Raises: _LogRecoveredError, unless the log keeps `log_id`."""
        total = state.total()
        earlier = total - state.remaining()
        is_first_attempt = earlier == 0 and state.in_doubt() == 0

        def record_batch(row_id: int, entry_id: int) -> None:
            try:
                log = self._history.fetch()
            except (CommandError, replog.ClientError) as error:
                # The batch is stored, so this must not look like its refusal.
                raise DeliveryError(str(error)) from error
            if log.log_id != log_id:
                raise _LogRecoveredError(log)
            state.record_batch(StoredBatch(row_id, entry_id, log_id))

        def record_progress() -> None:
            confirmed = earlier + relay.rows_relayed
            self.outcome = (
                f"The log has confirmed {confirmed} of {format_count(total, 'record')}. Run the "
                "same command again to continue, or add --abandon to drop the rest."
            )
            self._progress.show(f"appending {format_count(total, 'entry')}", confirmed, total)

        def report_outage(text: str) -> None:
            nonlocal is_first_attempt
            is_first_attempt = False
            self._progress.note(text)

        monitor = RelayMonitor(report_outage)
        relay = Relay(
            state.database,
            self._client,
            monitor,
            w=self._w,
            until_empty=True,
            reports_start=False,
            rate_limit_advice=_RATE_LIMIT_ADVICE,
            on_stored=record_batch,
            on_delivered=record_progress,
        )
        record_progress()
        try:
            with monitor.watch_for_stalls():
                relay.run()
        except BadRowError, replog.RequestError:
            # A wrong topic, token or write concern must not block the corrected command.
            # With --resume, however, the state may have the only copy of the records.
            if has_input and is_first_attempt and relay.rows_relayed == 0:
                state.discard_refused()
                self.outcome = _NOTHING_APPENDED
            raise

    def _require_confirmed_entries(self, state: ImportState, log: LogHistory) -> None:
        if not _can_continue(state, log, is_current=False):
            self.outcome = "Add --abandon to delete the remaining records."
            raise DeliveryError(_CANNOT_CONTINUE)

    def _open_states(self, *, creates_current: bool) -> tuple[LogHistory, dict[str, ImportState]]:
        """Lock the state of each id that the log has had, newest first, which avoids deadlocks."""
        log = self._history.fetch()
        while True:
            with ExitStack() as locks:
                states = {
                    log_id: locks.enter_context(self._open_state(log_id))
                    for log_id in reversed(log.last_ids)
                    if self._has_state(log_id) or (creates_current and log_id == log.log_id)
                }
                locked_id = log.log_id
                # Another import may have run while this one waited.
                log = self._history.fetch(needs_end=True)
                if log.log_id == locked_id:
                    self._resources.enter_context(locks.pop_all())
                    return log, states

    def _add_states(
        self, plan: ImportPlan, log: LogHistory, states: dict[str, ImportState]
    ) -> ImportState | None:
        """Show the states to `plan`, and return the one whose import continues."""
        unfinished = None
        for log_id, state in states.items():
            if not state.remaining():
                continue
            if unfinished is None and _can_continue(state, log, is_current=log_id == log.log_id):
                unfinished = state
            elif log_id == log.log_id:
                raise DeliveryError(f"{_CANNOT_CONTINUE}; --abandon deletes its staged records")
            else:
                self._progress.note(f"{_CANNOT_CONTINUE}; --abandon deletes its staged records")

        def is_kept(log_id: str, file: KnownFile) -> bool:
            if file.status is FileStatus.STAGED:
                return states[log_id] is unfinished
            return log.has_file(file, log_id)

        for log_id, state in reversed(states.items()):
            plan.add_state(state.files(), state.hashes(), partial(is_kept, log_id))
        return unfinished

    def _open_spool(self, directory: Path | None) -> IO[bytes]:
        try:
            return self._resources.enter_context(tempfile.TemporaryFile(dir=directory, buffering=0))
        except OSError as error:
            raise DatabaseError(f"cannot create a temporary file: {error}") from error

    def _open_sources(self, files: Sequence[str], spool_directory: Path | None) -> list[Source]:
        def show(source: Source, position: int) -> None:
            self._progress.show(f"checking {source.name[-40:]}", position, source.size)

        sources = (Source(file, self._options.encoding, spool_directory, show) for file in files)
        return [self._resources.enter_context(closing(source)) for source in sources]

    def _has_state(self, log_id: str) -> bool:
        return os.path.exists(state_path(self._directory, log_id))

    def _open_state(self, log_id: str) -> AbstractContextManager[ImportState]:
        return open_state(
            state_path(self._directory, log_id),
            on_wait=lambda: self._progress.note("another import is running; waiting for it to end"),
        )

    def _fail_without_unfinished_import(self) -> NoReturn:
        fail(f"{self._directory} has no unfinished import into this log", ExitCode.NOT_FOUND)


def _can_continue(state: ImportState, log: LogHistory, *, is_current: bool) -> bool:
    """Return whether the log has all entries that it confirmed for the unfinished import.

    Args:
        is_current: the state is that of the log's present id.
    """
    if state.remaining() == state.total():
        return True
    if (batch := state.last_batch()) is None:
        return is_current
    return log.has_entry(batch.log_id, batch.entry_id)


def _require_records(count: int) -> None:
    """Refuse an empty input, which is what a failed program leaves in a pipe."""
    if count == 0:
        raise InputError("there is nothing to import")
