"""Run a notary: the signing loop, the witnesses and the metrics.

Each witness is asked in a task of its own, so a slow one delays neither signing nor the
other witnesses.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector

from replog.tools.notary.errors import DamagedTileError, TamperingError, TransientNotaryError
from replog.tools.notary.notary import Notary
from replog.tools.notary.store import CheckpointStore
from replog.tools.notary.witness import Witness

IDLE_COSIGN_INTERVAL_S: Final = 60.0
"""How often a witness is asked for a fresh timestamp on a tree that has not grown."""

TILES_PER_UPDATE: Final = 2048
"""How many tiles a running notary checks before each signature. This takes about a second."""


class NotaryService:
    """Runs the notary's signing loop, requests cosignatures from witnesses, and keeps the metrics.

    `metrics` may be collected from another thread.
    """

    def __init__(
        self,
        store: CheckpointStore,
        notary: Notary,
        witnesses: Sequence[Witness],
        report: Callable[[str], None],
    ) -> None:
        self._store = store
        self._notary = notary
        self._witnesses = witnesses
        self._report = report
        self._is_up = self._is_forked = False
        self._failure = ""
        self._witness_errors: dict[Witness, str] = {}
        self._cosigned_at: dict[Witness, float] = {}
        self.metrics = CollectorRegistry()
        ProcessCollector(registry=self.metrics)
        gauges: list[tuple[str, str, Callable[[], float]]] = [
            (
                "replog_notary_signed_id",
                "The id of the last signed entry.",
                lambda: store.newest.size,
            ),
            (
                "replog_notary_committed_id",
                "The highest committed id that the cluster has reported.",
                lambda: notary.committed_id,
            ),
            (
                "replog_notary_up",
                "1 while the notary can follow the log, otherwise 0.",
                lambda: self._is_up,
            ),
            (
                "replog_notary_forked",
                "1 if the log differs from what the notary signed, otherwise 0.",
                lambda: self._is_forked,
            ),
        ]
        for name, text, read in gauges:
            Gauge(name, text, registry=self.metrics).set_function(read)
        self._witness_failures = Counter(
            "replog_notary_witness_failures_total",
            "Attempts to get a cosignature that failed.",
            ["witness"],
            registry=self.metrics,
        )
        for witness in witnesses:
            self._witness_failures.labels(witness.name)

    async def run_once(self) -> bool:
        """Sign the log and ask every witness; return whether all of them cosigned.

        Raises: as `Notary.update`.
        """
        try:
            await self._update()
        except TransientNotaryError:
            await asyncio.gather(*map(self._cosign, self._witnesses))
            raise
        await asyncio.gather(*map(self._cosign, self._witnesses))
        return not self._witness_errors

    async def run_forever(self, every_s: float) -> NoReturn:
        """Sign the log every `every_s` seconds, and request cosignatures when they are due.

        Transient errors are reported and retried. The other errors of `Notary.update` are raised.
        """
        requests: dict[Witness, asyncio.Task[None]] = {}
        try:
            while True:
                try:
                    await self._update(tiles_max=TILES_PER_UPDATE)
                except TransientNotaryError as error:
                    self.report_failure(error)
                for witness in self._witnesses:
                    if witness in requests and requests[witness].done():
                        requests.pop(witness).result()
                    if witness not in requests and self._is_cosign_due(witness):
                        requests[witness] = asyncio.create_task(self._cosign(witness))
                await asyncio.sleep(every_s)
        finally:
            for request in requests.values():
                request.cancel()

    def report_failure(self, error: Exception) -> None:
        """Record that the log cannot be followed now, and report each new cause once."""
        self._is_up = False
        if str(error) != self._failure:
            self._failure = str(error)
            self._report(f"{error}; retrying")

    async def _update(self, *, tiles_max: int | None = None) -> None:
        try:
            await self._notary.update(tiles_max=tiles_max)
        except TamperingError:
            self._is_forked = True
            raise
        if not self._is_up:
            self._report(f"signed up to entry {self._store.newest.size}")
        self._is_up = True
        self._failure = ""

    def _is_cosign_due(self, witness: Witness) -> bool:
        if witness.cosigned_size < self._store.newest.size:
            return True
        # A new timestamp on the same tree asserts that the log is idle. The notary knows that only
        # while it can read the log.
        age_s = time.monotonic() - self._cosigned_at.get(witness, 0.0)
        return self._is_up and age_s >= IDLE_COSIGN_INTERVAL_S

    async def _cosign(self, witness: Witness) -> None:
        if not self._store.newest.size:
            return
        try:
            await witness.cosign(self._store)
        except TamperingError:
            self._is_forked = True
            raise
        except (TransientNotaryError, DamagedTileError) as error:
            if isinstance(error, DamagedTileError):
                self._notary.has_damaged_tile = True
            self._witness_failures.labels(witness.name).inc()
            if self._witness_errors.get(witness) != str(error):
                self._witness_errors[witness] = str(error)
                self._report(str(error))
        else:
            self._cosigned_at[witness] = time.monotonic()
            if self._witness_errors.pop(witness, None):
                self._report(f"the witness {witness.name} is cosigning again")
