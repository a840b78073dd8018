"""Turns an import's failure or a stop signal into a message and an exit code."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import NoReturn

import typer

import replog
from replog.cli.importing.reporting import ImportProgress
from replog.common.exit_codes import ExitCode, fail
from replog.common.process import stop_signals
from replog.tools.importer.job import DeliveryError, ImportJob
from replog.tools.importer.source import InputError
from replog.tools.outbox.database import DatabaseError
from replog.tools.outbox.relay import WriteConcernPendingError
from replog.tools.outbox.table import BadRowError


class _StopSignal(KeyboardInterrupt):
    def __init__(self, number: int) -> None:
        super().__init__()
        self.signal = signal.Signals(number)


def _raise_stop_signal(number: int, _frame: object) -> NoReturn:
    raise _StopSignal(number)


@contextmanager
def reporting_errors(job: ImportJob, progress: ImportProgress) -> Iterator[None]:
    """Add the state of the import to an error or a stop signal, and close `job`."""
    try:
        with ExitStack() as stack:
            stack.callback(progress.end)
            for number in stop_signals():
                previous = signal.signal(number, _raise_stop_signal)
                stack.callback(signal.signal, number, previous)
            with closing(job):
                yield
    except _StopSignal as stop:
        progress.note(f"replog: {stop.signal.name} stopped the import.\n{job.outcome}")
        raise typer.Exit(128 + stop.signal) from None
    except InputError as error:
        fail(f"{error}\n{job.outcome}", ExitCode.USAGE)
    except WriteConcernPendingError as error:
        fail(f"{error}\n{job.outcome}", ExitCode.WRITE_CONCERN_NOT_MET)
    except replog.InDoubtError as error:
        fail(f"{error.reason}\n{job.outcome}", ExitCode.ENVIRONMENT)
    except (BadRowError, DatabaseError, replog.ClientError, DeliveryError) as error:
        fail(f"{error}\n{job.outcome}", ExitCode.ENVIRONMENT)
