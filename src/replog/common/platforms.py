"""The differences between Linux, macOS and Windows in files, signals, streams and programs.

Windows runs the commands that contact a cluster, but no nodes, so code that only a node runs may
use POSIX directly. Branches compare `sys.platform` itself, because mypy understands that form.
"""

from __future__ import annotations

import errno
import glob
import io
import os
import re
import select
import shlex
import shutil
import signal
import stat
import sys
import threading
from collections.abc import Buffer, Iterable
from contextlib import suppress
from typing import NoReturn

if sys.platform == "win32":
    import msvcrt

    CAN_RUN_NODES = False
    HANGUP_SIGNAL = signal.SIGBREAK  # Windows sends it for Ctrl-Break, and when the console closes.
    OPEN_FLAGS = os.O_BINARY  # Otherwise Windows translates line endings.
    _file_position_lock = threading.Lock()
else:
    import fcntl

    CAN_RUN_NODES = True
    HANGUP_SIGNAL = signal.SIGHUP
    OPEN_FLAGS = os.O_CLOEXEC


def describe_unsupported(feature: str) -> str:
    """Return the error for a feature that requires `CAN_RUN_NODES`."""
    return f"{feature} needs Linux or macOS, so on Windows run it in WSL or Docker"


# --- files --------------------------------------------------------------------------------------


def pread(descriptor: int, size: int, offset: int) -> bytes:
    if sys.platform == "win32":
        with _file_position_lock:
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.read(descriptor, size)
    else:
        return os.pread(descriptor, size, offset)


def pwrite(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    if sys.platform == "win32":
        with _file_position_lock:
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.write(descriptor, data)
    else:
        return os.pwrite(descriptor, data, offset)


def lock_file(descriptor: int) -> None:
    """Lock a file until it is closed. Raises: BlockingIOError: it is already locked."""
    if sys.platform == "win32":
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except OSError as error:  # Windows reports a conflict as EACCES, but Wine sets no errno.
            if error.errno in (errno.EBADF, errno.EINVAL):
                raise
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from error
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def sync_descriptor(descriptor: int, *, with_metadata: bool = False) -> None:
    """Sync a file descriptor. By default this uses fdatasync, which covers content and size.

    macOS needs F_FULLFSYNC, because its fsync does not flush the drive's cache. Like SQLite, this
    falls back to fsync on filesystems that do not support it.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
            os.fsync(descriptor)
    elif with_metadata:
        os.fsync(descriptor)
    else:
        getattr(os, "fdatasync", os.fsync)(descriptor)  # Some Python builds lack it.


def sync_directory(path: str) -> None:
    """Make a directory's entries durable, except on Windows, where Python cannot open one."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_descriptor(descriptor, with_metadata=True)  # Directory entries are metadata.
        finally:
            os.close(descriptor)


def preallocate(descriptor: int, offset: int, size: int) -> None:
    """Give a range its disk blocks, if the system and the filesystem support that."""
    if sys.platform == "linux":
        try:
            os.posix_fallocate(descriptor, offset, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise


def allocated_bytes(status: os.stat_result) -> int:
    if sys.platform == "win32":
        return status.st_size  # A file has holes only if its creator asks for them.
    else:
        return 512 * status.st_blocks


def drop_cached_pages(path: str) -> None:
    if sys.platform == "linux":
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def make_private(descriptor: int) -> None:
    """Give a file mode 600. On Windows, it keeps the permissions of its directory."""
    if sys.platform != "win32":
        os.fchmod(descriptor, 0o600)


def chown_new_file(descriptor: int, path: str) -> None:
    """When running as root, give a newly created file to the owner of its parent directory.

    Otherwise `sudo replog …` would leave files that the service user cannot open.
    """
    if sys.platform != "win32" and os.geteuid() == 0:
        directory = os.stat(os.path.dirname(path) or ".")
        if directory.st_uid != 0:
            with suppress(PermissionError):  # It needs CAP_CHOWN, and fails on some network shares.
                os.fchown(descriptor, directory.st_uid, directory.st_gid)


def chown_new_directory(path: str) -> None:
    """Apply `chown_new_file` to a directory, without following a link that has replaced it."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        chown_new_file(descriptor, path)
        os.close(descriptor)


# --- signals ------------------------------------------------------------------------------------


def signal_thread(thread_id: int, number: int) -> None:
    """Signal the main thread. On Windows, its handler waits for the current system call."""
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        signal.pthread_kill(thread_id, number)


def exit_by_signal(number: int) -> NoReturn:
    """Deliver a signal that was caught earlier, and exit with the status that shells give it."""
    if sys.platform != "win32":  # Windows would exit with 3, which means "not found".
        signal.raise_signal(number)
    sys.exit(128 + number)  # The first process of a container survives the signal.


# --- standard streams ---------------------------------------------------------------------------


def configure_standard_streams() -> None:
    """Make stdout write the same bytes, and raise the same errors, on every system and locale."""
    if sys.platform == "win32":
        from colorama import just_fix_windows_console  # type: ignore[import-untyped]  # noqa: PLC0415

        if stat.S_ISFIFO(os.fstat(1).st_mode):
            pipe = io.BufferedWriter(_WindowsPipe(1, "w", closefd=False))
            sys.stdout = io.TextIOWrapper(pipe, "utf-8")
        if isinstance(sys.stderr, io.TextIOWrapper):
            sys.stderr.reconfigure(encoding="utf-8", errors="backslashreplace", newline="\n")
        just_fix_windows_console()  # Otherwise the classic console shows escape sequences as text.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", newline="\n")


class _WindowsPipe(io.FileIO):
    """Raises `BrokenPipeError` if the reader has gone, which Windows reports as EINVAL."""

    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise


def has_input(descriptor: int) -> bool:
    """Return whether a read is certain not to block."""
    if sys.platform == "win32":  # Its select accepts only sockets.
        return stat.S_ISREG(os.fstat(descriptor).st_mode)
    else:
        return bool(select.select([descriptor], [], [], 0)[0])


def wait_for_input(descriptor: int, poll_interval_s: float) -> None:
    """Wait until there is input. On Windows this returns at once, and the read waits instead."""
    if sys.platform != "win32":
        while not select.select([descriptor], [], [], poll_interval_s)[0]:
            pass


def is_broken_pipe(descriptor: int) -> bool:
    """Return whether a pipe is known to have no reader. On Windows, only a write reveals that."""
    if sys.platform != "win32" and hasattr(select, "poll"):  # Some builds for macOS lack it.
        poller = select.poll()
        poller.register(descriptor, 0)  # A mask of 0 polls only for errors.
        return any(event & select.POLLERR for _, event in poller.poll(0))
    return False


# --- command lines ------------------------------------------------------------------------------


def expand_wildcards(argument: str) -> list[str]:
    """Return the sorted paths that an argument names. Windows shells leave `*` and `?` to us."""
    if sys.platform == "win32" and re.search("[*?]", argument):
        return sorted(glob.glob(argument.replace("[", "[[]")))  # Brackets are not wildcards there.
    return [argument]


def join_command(words: Iterable[str]) -> str:
    """Quote a command for this system's shell. Its words must have no quotes or variables."""
    if sys.platform == "win32":
        return " ".join(
            word if re.fullmatch(r"[\w.:\\-]+", word) else f'"{word}"' for word in words
        )
    else:
        return shlex.join(words)


def resolve_program(name: str) -> str:
    """Return the name by which `subprocess` starts a program. Raises: ValueError: it cannot."""
    path = shutil.which(name)
    if path is None and not os.path.isfile(name):
        raise ValueError(f"command not found: {name}")
    if sys.platform == "win32":
        if path is None or not path.lower().endswith((".exe", ".com", ".bat", ".cmd")):
            raise ValueError(f"Windows cannot start {name}: put its interpreter before it")
        return os.path.abspath(path)  # `subprocess` would not find npm.cmd by the name npm.
    else:
        if path is None:
            raise ValueError(f"{name} is not executable: chmod +x {name}")
        _check_shebang(name, path)
        return name


def _check_shebang(name: str, path: str) -> None:
    try:
        with open(path, "rb") as file:
            head = file.read(512)
    except OSError:  # A binary can be executable without being readable.
        return
    if head.startswith(b"#!"):
        # Like the kernel, split only at spaces and tabs. With a Windows line ending, the carriage
        # return becomes part of the interpreter's name.
        interpreter = os.fsdecode(re.split(rb"[ \t\n\0]", head[2:].lstrip(b" \t"))[0])
        if not os.path.isfile(interpreter):
            raise ValueError(f"the interpreter of {name} does not exist: {interpreter!r}")
    elif b"\0" not in head:
        raise ValueError(f"{name} needs a first line such as #!/bin/sh")
