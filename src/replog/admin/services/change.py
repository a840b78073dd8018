"""Applies a change to a service's files and units, and undoes it after a failure."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Self

from replog.admin.services import environment_file, systemd
from replog.admin.services.layout import ClientService
from replog.common.exit_codes import CommandError, ExitCode, fail
from replog.common.printing import print_note
from replog.common.process import stop_signals
from replog.credentials.files import temporary_name, write_secret


@contextmanager
def exclusive_access() -> Iterator[None]:
    """Keep out other runs, and treat a hangup or SIGTERM like Ctrl-C, which undoes a change."""
    # Only root may open the file, because whoever can open it can also hold the lock.
    path = systemd.RUNTIME_DIRECTORY / "replog-service.lock"
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fail("another `replog service` is running: wait for it", ExitCode.ENVIRONMENT)
        with _handling_signals(signal.default_int_handler):
            yield


@contextmanager
def _handling_signals(
    handler: Callable[[int, FrameType | None], object] | signal.Handlers,
) -> Iterator[None]:
    with ExitStack() as restore:
        for number in stop_signals():
            restore.callback(signal.signal, number, signal.signal(number, handler))
        yield


class ServiceChange:
    """A context that restores the files and units if an exception leaves it.

    `on_undone` is called only after a complete restoration, so it may revoke a new token.
    """

    def __init__(self, on_undone: Callable[[], None]) -> None:
        self._on_undone = on_undone
        self._originals: dict[Path, Path | None] = {}
        """A hard link to each replaced file, so that even a full disk lets it be restored."""
        self._new_directories: list[Path] = []
        self._states_before_restart: dict[ClientService, systemd.UnitState] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        with _handling_signals(signal.SIG_IGN):
            if error is None:
                self._discard_originals()
                return
            try:
                self._undo()
            except (CommandError, OSError) as undo_error:
                print_note(f"could not undo the change, so check `replog service`: {undo_error}")
            else:
                self._on_undone()
                print_note("undid the change, so the services and their files are as before")

    def write(self, path: Path, text: str, *, mode: int) -> None:
        if path.is_symlink():
            fail(f"{path} is a link: replace it with a file", ExitCode.ENVIRONMENT)
        if not path.parent.exists():
            path.parent.mkdir()
            self._new_directories.append(path.parent)
            path.parent.chmod(0o755)  # A node that joins later must read its configuration there.
        if path not in self._originals:
            original = None
            if path.exists():
                original = path.with_name(f".{path.name}.previous")
                original.unlink(missing_ok=True)
                original.hardlink_to(path)
            self._originals[path] = original
        write_secret(path, text.encode())
        path.chmod(mode)

    def set_variables(self, path: Path, changes: environment_file.Changes) -> None:
        text = environment_file.with_changes(environment_file.read_text(path), changes)
        self.write(path, text, mode=0o600)

    def restart(self, service: ClientService) -> None:
        """Fail unless the service then works. The caller may enable it afterwards."""
        systemd.systemctl("daemon-reload")
        before = systemd.read_state(service.enabled_unit)
        self._states_before_restart[service] = before
        if not before.is_stopped:  # A consumer's command may take minutes to finish.
            print_note(f"stopping {service.enabled_unit}")
        systemd.stop(service)
        systemd.start(service)

    def _undo(self) -> None:
        try:
            for service, before in self._states_before_restart.items():
                systemd.stop(service)
                if not before.is_enabled:
                    systemd.systemctl("disable", service.enabled_unit)
        finally:
            self._restore_files()
        systemd.systemctl("daemon-reload")
        for service, before in self._states_before_restart.items():
            if not before.is_stopped:
                systemd.systemctl("start", service.enabled_unit)

    def _restore_files(self) -> None:
        for path, original in reversed(self._originals.items()):
            path.with_name(temporary_name(path.name)).unlink(missing_ok=True)
            if original is None:
                path.unlink(missing_ok=True)
            else:
                original.replace(path)
        self._discard_originals()  # A rename does nothing if both names are links to one file.
        for directory in self._new_directories:
            with suppress(OSError):
                directory.rmdir()

    def _discard_originals(self) -> None:
        for original in self._originals.values():
            if original is not None:
                original.unlink(missing_ok=True)
