"""The relay loop: claim a batch of rows, append it, and delete it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from replog.client import (
    Acks,
    Appended,
    AppendedMany,
    Client,
    ClientError,
    InDoubtError,
    KeyReusedError,
    NotAllowedError,
    NotANodeError,
    NotTheMasterError,
    RateLimitedError,
    RequestError,
    TooLargeError,
    TrimmedError,
    UnknownIdError,
    UnreachableError,
    WriteConcern,
)
from replog.client.arguments.topics import validate_topic
from replog.client.errors import FailureKind
from replog.core.errors import ReplogError
from replog.tools.outbox.database import (
    Database,
    DatabaseError,
    DatabaseUnavailableError,
    MissingTableError,
    ResolvedTable,
)
from replog.tools.outbox.limits import BatchLimits, fetch_limits
from replog.tools.outbox.monitor import STALL_S, RelayMonitor
from replog.tools.outbox.schema import Severity
from replog.tools.outbox.table import BadRowError, ClaimedBatch, OutboxTable

POLL_INTERVAL_S: Final = 0.1
IDLE_CONNECTION_S_MAX: Final = 10.0
"""The relay disconnects for a longer pause. MySQL would end its idle session after `SILENCE_S_MAX`,
as might a proxy, and the next poll would report an outage."""
RETRY_INTERVAL_S_MIN: Final = 0.1
RETRY_INTERVAL_S_MAX: Final = 1.0
RESOLVE_INTERVAL_S = 2.0
"""How often the relay checks that its database and table are still the same, and still usable."""
LIMITS_INTERVAL_S: Final = 60.0
BACKLOG_INTERVAL_S_MIN: Final = 1.0
BACKLOG_TIME_SHARE_MAX: Final = 0.05
"""The share of its time that the relay may spend counting a large backlog."""
APPEND_TIMEOUT_S = 10.0
RATE_LIMIT_REPORT_INTERVAL_S: Final = 60.0
RATE_LIMIT_PAUSE_S_MAX: Final = STALL_S / 2
GIVE_UP_AFTER_S = 10.0
"""How long `until_empty` retries a temporary error. It outlasts a failover."""


class WriteConcernPendingError(ReplogError):
    """A batch is stored, but on fewer nodes than required. Its rows are still in the table."""


@dataclass(frozen=True, slots=True)
class _StoredBatch:
    batch: ClaimedBatch
    appended: Appended | AppendedMany

    @property
    def last_id(self) -> int:
        return self.appended.id if isinstance(self.appended, Appended) else self.appended.last


class Relay:
    """Moves rows to the log. It may be killed at any time, and several may run at once.

    Args:
        client: must not retry (`retry_for=0`). The relay reads the claim again before each attempt.
            Otherwise a relay that was paused between two attempts would send a batch that another
            relay finished so long ago that the log has forgotten its key.
        until_empty: return when the table is empty, and give up on an outage after
            `GIVE_UP_AFTER_S`.
        poll_interval_s: the pause after a poll that has found no row.
        measures_backlog: count the rows for `monitor`.
        reports_start: tell `monitor` which table the relay has found.
        rate_limit_advice: added to the report that the token has reached its limit.
        on_stored: called with the ids of a batch's last row and last entry, before its rows are
            deleted. If it raises, they stay claimed.
        on_delivered: called after a batch's rows are deleted.
    """

    def __init__(
        self,
        database: Database,
        client: Client,
        monitor: RelayMonitor,
        *,
        w: WriteConcern | None,
        until_empty: bool,
        poll_interval_s: float = POLL_INTERVAL_S,
        measures_backlog: bool = False,
        reports_start: bool = True,
        rate_limit_advice: str = "",
        on_stored: Callable[[int, int], None] = lambda *_: None,
        on_delivered: Callable[[], None] = lambda: None,
    ) -> None:
        self._database = database
        self._client = client
        self._monitor = monitor
        self._w = w
        self._until_empty = until_empty
        self._poll_interval_s = poll_interval_s
        self._measures_backlog = measures_backlog
        self._reports_start = reports_start
        self._rate_limit_advice = rate_limit_advice
        self._on_stored = on_stored
        self._on_delivered = on_delivered
        self._resolved: ResolvedTable | None = None
        self._limits: BatchLimits | None = None
        self._resolve_at = self._fetch_limits_at = self._measure_at = 0.0
        self._last_stored: _StoredBatch | None = None
        self._last_split: ClaimedBatch | None = None
        """The last batch that was too large, as it was before it was first split."""
        self._has_reached_log = False
        self._report_rate_limit_at = 0.0
        self.rows_relayed = 0

    def initialize(self) -> ResolvedTable:
        """Create the table unless it exists, and check it. Raises: DatabaseError."""

        def resolve_or_create() -> ResolvedTable:
            try:
                resolved = self._database.resolve_table()
            except MissingTableError:
                self._database.create_table()
                resolved = self._database.resolve_table()
                # The operator may expect it to exist, if a migration has dropped it with its rows.
                self._monitor.report(f"created {resolved.location}")
            return self._check_schema(resolved, Severity.ERROR)

        return self._retry(resolve_or_create)

    def check(self) -> None:
        """Check the login and the table once, and change nothing. Raises: DatabaseError."""
        self._resolve()

    def run(self) -> None:
        """Relay rows until the table is empty, or forever.

        Raises:
            BadRowError: the log refuses a row. No later row has been sent.
            DatabaseError: the table or the credentials are wrong at startup.
            ClientError: the URL, the token or the write concern is wrong.
            WriteConcernPendingError: only with `until_empty`, as are temporary errors of the
                database and the client.
        """
        while True:
            if self._retry(self._poll):
                continue
            if not self._until_empty:
                self._pause()
            elif self._retry(self._is_really_empty):
                return

    def _pause(self) -> None:
        if self._poll_interval_s > IDLE_CONNECTION_S_MAX:
            self._database.close()
        self._monitor.record_pause(self._poll_interval_s)
        time.sleep(self._poll_interval_s)

    # --- retries --------------------------------------------------------------------------------

    def _retry[T](self, step: Callable[[], T]) -> T:
        pause_s = RETRY_INTERVAL_S_MIN
        deadline = None
        while True:
            self._monitor.record_poll_start()
            try:
                return step()
            except RateLimitedError as error:
                deadline = None  # The log is healthy, and will accept the batch.
                self._wait_for_rate_limit(error)
                continue
            except (DatabaseError, ClientError) as error:
                deadline = deadline or time.monotonic() + GIVE_UP_AFTER_S
                is_late = self._until_empty and time.monotonic() >= deadline
                if is_late or not self._is_temporary(error):
                    raise
                if isinstance(error, DatabaseError):
                    self._database.close()
                    self._resolve_at = 0.0
                    self._monitor.record_outage(f"{error}; retrying")
                else:
                    reason = error.reason if isinstance(error, InDoubtError) else error
                    self._monitor.record_outage(f"the append failed: {reason}; retrying")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_INTERVAL_S_MAX)

    def _wait_for_rate_limit(self, error: RateLimitedError) -> None:
        if time.monotonic() >= self._report_rate_limit_at:
            self._report_rate_limit_at = time.monotonic() + RATE_LIMIT_REPORT_INTERVAL_S
            notice = "waiting, because the token has reached append_bytes_per_minute"
            self._monitor.report("; ".join(filter(None, (notice, self._rate_limit_advice))))
        time.sleep(min(error.problem.retry_after_s or RETRY_INTERVAL_S_MAX, RATE_LIMIT_PAUSE_S_MAX))

    def _is_temporary(self, error: DatabaseError | ClientError) -> bool:
        if isinstance(error, DatabaseError):
            # After startup, even a missing table or a refused login may be temporary: a migration
            # or a failover can cause either.
            is_running = self._resolved is not None and not self._until_empty
            return isinstance(error, DatabaseUnavailableError) or is_running
        if _suggests_wrong_url(error):
            return self._has_reached_log
        return isinstance(error, NotTheMasterError) or not isinstance(error, RequestError)

    # --- the table ------------------------------------------------------------------------------

    def _poll(self) -> bool:
        """Work on the next batch. Return False if no row is visible."""
        resolved = self._resolve()
        table = OutboxTable(self._database, resolved.sql_name)
        batch = None
        if not table.is_empty():
            self._measure_backlog(table)
            batch = table.claim(self._current_limits())
        if batch is None:
            self._monitor.record_backlog(None)
        elif not self._deliver(table, batch):
            return True
        if resolved.visibility_problem is None:
            self._monitor.record_success()
        elif not self._until_empty:
            self._monitor.record_outage(resolved.visibility_problem)
        return batch is not None

    def _is_really_empty(self) -> bool:
        self._resolve_at = 0.0
        resolved = self._resolve()
        if not OutboxTable(self._database, resolved.sql_name).is_empty():
            return False
        if resolved.visibility_problem is not None:
            raise DatabaseError(resolved.visibility_problem)
        return True

    def _resolve(self) -> ResolvedTable:
        previous = self._resolved
        if previous is not None and time.monotonic() < self._resolve_at:
            return previous
        resolved = self._database.resolve_table()
        if previous is None:
            resolved = self._check_schema(resolved, Severity.FATAL)
        if resolved.visibility_problem and not self._database.has_hidden_rows(resolved.sql_name):
            resolved = replace(resolved, visibility_problem=None)
        self._resolved = resolved
        self._resolve_at = time.monotonic() + RESOLVE_INTERVAL_S
        if previous is None:
            if self._reports_start:
                self._monitor.report(f"relaying from {resolved.location}")
            for warning in resolved.warnings:
                self._monitor.report(warning)
        elif resolved.identity != previous.identity:
            self._monitor.report(
                f"the database or the table was replaced; now relaying from {resolved.location}"
            )
        return resolved

    def _check_schema(self, resolved: ResolvedTable, refused: Severity) -> ResolvedTable:
        """Raise DatabaseError for problems of at least this severity. Others become warnings."""
        problems = list(self._database.read_schema(resolved.sql_name).find_problems())
        if causes := [problem.text for problem in problems if problem.severity >= refused]:
            raise DatabaseError(
                f"the relay cannot use {resolved.location}: {'. Also, '.join(causes)}"
            )
        warnings = [f"{resolved.sql_name} has a problem: {problem.text}" for problem in problems]
        return replace(resolved, warnings=(*resolved.warnings, *warnings))

    def _measure_backlog(self, table: OutboxTable) -> None:
        started_at = time.monotonic()
        if self._measures_backlog and started_at >= self._measure_at:
            self._monitor.record_backlog(table.measure_backlog())
            interval_s = (time.monotonic() - started_at) / BACKLOG_TIME_SHARE_MAX
            self._measure_at = started_at + max(BACKLOG_INTERVAL_S_MIN, interval_s)

    def _current_limits(self) -> BatchLimits:
        if self._limits is None or time.monotonic() >= self._fetch_limits_at:
            self._limits = fetch_limits(self._client)
            self._fetch_limits_at = time.monotonic() + LIMITS_INTERVAL_S
        return self._limits

    # --- one batch ------------------------------------------------------------------------------

    def _deliver(self, table: OutboxTable, batch: ClaimedBatch) -> bool:
        """Append and delete a batch. Return False if it must be claimed again first."""
        stored = self._last_stored
        # During an outage of the database or of a secondary, the log may forget the batch's key.
        # Appending that batch again would store it twice.
        if stored is not None and stored.batch.includes(batch):
            if stored.appended.is_pending and not self._wait_for_write_concern(stored):
                return False
        else:
            appended = self._append(table, batch)
            if appended is None:
                return False
            self._has_reached_log = True
            stored = self._last_stored = _StoredBatch(batch, appended)
            if appended.is_pending:
                # The rows are the only other copy, so they stay until the write concern is met.
                self._report_pending(batch, appended.held, appended.required)
                return False
        self._on_stored(batch.rows[-1].id, stored.last_id)
        table.delete(batch)
        self._monitor.record_deletion(batch.rows[-1].id)
        self.rows_relayed += len(batch.rows)
        self._on_delivered()
        return True

    def _wait_for_write_concern(self, stored: _StoredBatch) -> bool:
        try:
            acks = self._fetch_acks(stored.appended)
        except UnknownIdError, TrimmedError, InDoubtError:
            # A restore or a failover may have dropped the batch, and given its ids to other
            # entries. After a trim, nobody can tell. The batch is appended again, with the same
            # key in case the log still has it.
            self._last_stored = None
            return False
        if not acks.is_met:
            self._report_pending(stored.batch, len(acks.nodes), acks.required)
        return acks.is_met

    def _fetch_acks(self, appended: Appended | AppendedMany) -> Acks:
        w = appended.required if self._w is None else self._w
        try:
            return self._client.wait_for(appended, w=w, timeout=RETRY_INTERVAL_S_MAX)
        except RequestError as error:
            if self._w is not None or error.problem.name != "bad-write-concern":
                raise
        # The missing node was removed, so the cluster is smaller than its default once required.
        return self._client.wait_for(appended, w="all", timeout=RETRY_INTERVAL_S_MAX)

    def _report_pending(self, batch: ClaimedBatch, held: int, required: int | None) -> None:
        text = (
            f"the batch with {batch.describe()} is on {held} of the {required} required nodes; "
            "start the missing nodes, or lower -w"
        )
        if self._until_empty:
            raise WriteConcernPendingError(text)
        self._monitor.record_outage(text)

    def _append(self, table: OutboxTable, batch: ClaimedBatch) -> Appended | AppendedMany | None:
        """Append a batch. Return None if it was split, by this relay or another one."""
        try:
            return self._send(batch)
        except KeyReusedError as error:
            if table.read_claim() != batch:
                return None
            raise self._explain_reused_key(table, batch) from error
        except RequestError as error:
            rejected_rows = _find_rejected_rows(batch, error)
            if rejected_rows is None:
                raise
            if isinstance(error, TooLargeError) and len(batch.rows) > 1:
                self._split(table, batch)
                return None
            raise BadRowError(f"the log refused {rejected_rows}: {error.problem.detail}") from error
        except ValueError:
            _validate_rows(batch)
            raise

    def _send(self, batch: ClaimedBatch) -> Appended | AppendedMany:
        try:
            return self._client.append_many(
                [row.message for row in batch.rows],
                topics=[row.topic for row in batch.rows],
                key=batch.name,
                w=self._w,
                timeout=APPEND_TIMEOUT_S,
            )
        except TooLargeError:
            if len(batch.rows) > 1:
                raise
        # A single append may be larger than the limit of a batch.
        [row] = batch.rows
        return self._client.append(
            row.message, topic=row.topic, key=batch.name, w=self._w, timeout=APPEND_TIMEOUT_S
        )

    def _split(self, table: OutboxTable, batch: ClaimedBatch) -> None:
        if self._last_split is None or self._last_split.name != batch.name:
            self._last_split = batch
        sizes = [row.size for row in batch.rows]
        self._limits = self._current_limits().below(sizes)
        table.split(batch, self._limits.count_fitting(sizes))

    def _explain_reused_key(self, table: OutboxTable, batch: ClaimedBatch) -> BadRowError:
        whole = self._last_split
        if whole is not None and whole.includes(batch):
            table.undo_split(whole)
            return BadRowError(
                f"the batch with {whole.describe()} is already in the log, but cannot be confirmed "
                "because a size limit has been lowered since; raise the limit until the batch is "
                f"done, or delete the rows whose batch is '{batch.name}'"
            )
        return BadRowError(
            f"the batch with {batch.describe()} is already in the log, and its rows were "
            f"changed afterwards; delete the rows whose batch is '{batch.name}', or set that "
            "column to NULL to send them again"
        )


def _validate_rows(batch: ClaimedBatch) -> None:
    """Raise BadRowError for a row that the client rejects, so that the error names the row."""
    for row in batch.rows:
        try:
            row.message.encode()
            if row.topic is not None:
                validate_topic(row.topic)
        except ValueError as error:
            reason = "it is not valid UTF-8" if isinstance(error, UnicodeError) else error
            raise BadRowError(
                f"row {row.id} cannot be appended ({reason}); correct or delete the row"
            ) from error


def _find_rejected_rows(batch: ClaimedBatch, error: RequestError) -> str | None:
    """Name the rows that caused `error`, or return None if it does not concern the rows."""
    extensions = error.problem.members
    if isinstance(line := extensions.get("line"), int):
        return f"row {batch.rows[line - 1].id}"
    if "topic" in extensions:
        return f"row {next(row.id for row in batch.rows if row.topic == extensions['topic'])}"
    is_forbidden = isinstance(error, NotAllowedError) and error.problem.status == 403
    return batch.describe() if is_forbidden or isinstance(error, TooLargeError) else None


def _suggests_wrong_url(error: ClientError) -> bool:
    """Return whether the URL or its CA is wrong, unless the relay has used them successfully."""
    if isinstance(error, UnreachableError):
        return error.kind in {FailureKind.UNTRUSTED_CERTIFICATE, FailureKind.UNREADABLE_CA}
    return isinstance(error, NotANodeError)
