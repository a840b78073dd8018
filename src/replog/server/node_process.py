"""Assemble a node and its HTTP server, and run them as a process until a signal arrives."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import shlex
import signal
import socket
import sqlite3
import sys
import time
from collections.abc import Coroutine
from contextlib import closing, suppress
from dataclasses import dataclass
from fcntl import F_DUPFD_CLOEXEC, fcntl
from threading import Thread
from typing import NoReturn
from urllib.parse import urlsplit

import uvloop

from replog.common.exit_codes import ExitCode
from replog.common.observability import LOG_CREATED_EVENT, log_uncaught_exceptions, set_up_logging
from replog.common.printing import format_count
from replog.common.process import exit_process, stop_signals, write_in_background
from replog.common.terminal import control
from replog.config.paths import holds_log
from replog.config.settings import Settings
from replog.core.effects import LogEvent
from replog.core.election_causes import ElectionCause
from replog.core.errors import DirectoryLockedError, FormatError, ReplogError, StorageError
from replog.core.membership import FAILOVER_NODES_MIN
from replog.http.app import create_app
from replog.http.auth import Access
from replog.http.limits import Limits
from replog.http.peers.peer_client import PeerClient
from replog.http.peers.self_check import SelfCheck
from replog.http.server.listener import listen, serve
from replog.node.disk.directory import SEGMENTS_NAME, STATE_NAME
from replog.node.node import Node, start_node
from replog.node.startup.bootstrap import has_shared_tokens
from replog.node.startup.safety_checks import (
    remember_tokens,
    require_fixed_directory,
    require_tokens,
)
from replog.node.startup.setting_checks import Circumstances, WarningKind
from replog.node.startup.settings_warnings import settings_warnings
from replog.server import memory
from replog.server.node_credentials import NodeCredentials
from replog.storage.files import PosixFilesystem
from replog.storage.mounts import require_mounted
from replog.storage.node_state import load_node_state
from replog.storage.topics.topic_index import SQLITE_VERSION_MIN
from replog.transport import partitions

STOP_TIMEOUT_S = 5.0
LEADERSHIP_TRANSFER_TIMEOUT_S = 0.3
"""How long a stopping master waits for its leadership transfer, which usually takes 20 ms.

The timeout is reached when all nodes stop at once, because then none can become the master.
"""
HAND_OVER_TIMEOUT_S = 0.4
"""How long it then waits for the next master to complete the appends that were in progress."""

EXTRA_OPEN_FILES = 1024
"""File descriptors for reads, segments and links, on top of subscribers and waiting appends."""

_log = logging.getLogger("replog.serve")


@dataclass(frozen=True, slots=True)
class ParentProcess:
    """A node's connection to the `replog up` that started it, if any.

    Attributes:
        until_stdin_ends: stop at the end of stdin, which means that the parent has exited.
        listen_fd: an inherited socket that already listens on the node's port.
    """

    until_stdin_ends: bool
    listen_fd: int | None


def run(settings: Settings, *, parent: ParentProcess) -> NoReturn:
    """Run a node until a signal or a fatal error, and then exit the process.

    The exit status is 0 after a signal, and 1 after a fatal error, which is logged.

    Raises:
        ReplogError: the node could not start.
    """
    waiting_max = settings.waiting_appends_max * (1 + len(settings.secondaries))
    ensure_open_file_limit(settings.followers_max + waiting_max + EXTRA_OPEN_FILES)
    memory.share_one_malloc_arena()
    write_in_background(
        lambda lines: _log.warning(
            "%s dropped here because the output was not being read", format_count(lines, "line")
        )
    )
    set_up_logging(
        level=logging.getLevelNamesMapping()[settings.log_level.upper()],
        is_json=settings.log_format == "json",
        # Log lines name the node by its address, because its role may change.
        node=settings.advertise_url.partition("://")[2],
        url=settings.advertise_url,
        escape=control(sys.stderr, "\x1b"),
    )
    if settings.log_format == "json":
        log_uncaught_exceptions()
    if sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        needed = ".".join(map(str, SQLITE_VERSION_MIN))
        _log.error(
            "Python has SQLite %s, but topics require %s: requests with a topic will fail",
            sqlite3.sqlite_version,
            needed,
        )
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        if parent.until_stdin_ends:
            Thread(target=_watch_parent, args=(runner.get_loop(),), daemon=True).start()
        try:
            has_failed = runner.run(_serve(settings, parent))
        except ReplogError:
            _log_unknown_variables(settings)
            raise
        # Skip the shutdown of the loop and the interpreter. Both wait for threads, which may be
        # stuck in a DNS lookup or on a hung disk. The log is already closed.
        exit_process(ExitCode.ENVIRONMENT if has_failed else ExitCode.OK)


def _log_unknown_variables(settings: Settings) -> None:
    """Log these warnings after a failed start, because a misspelled variable may be its cause."""
    state = Circumstances(is_master=False, has_failover=None, nodes=None)
    for warning in settings_warnings(settings, state):
        if warning.kind is WarningKind.VARIABLE:
            _log.warning("%s", warning)


def _try_port(settings: Settings, parent: ParentProcess) -> list[str]:
    """Return the IP addresses on which the node will listen. Raises: ConfigurationError.

    Trying the port first lets a duplicate command fail before it touches the data directory. The
    port must then refuse connections, or the clone check would wait for this node.
    """
    if parent.listen_fd is None:
        listeners = listen(settings.host, settings.port)
    else:
        listeners = [socket.socket(fileno=os.dup(parent.listen_fd))]
    addresses = [listener.getsockname()[0] for listener in listeners]
    for listener in listeners:
        listener.close()
    return addresses


def _set_on_signals(event: asyncio.Event, *numbers: int) -> None:
    for number in numbers:
        asyncio.get_running_loop().add_signal_handler(number, event.set)


async def _serve(settings: Settings, parent: ParentProcess) -> bool:
    """Run the node, and return whether it stopped because of a fatal error."""
    limits = Limits(
        message_bytes_max=settings.message_bytes_max,
        waiting_appends_max=settings.waiting_appends_max,
        request_bytes_max=settings.request_bytes_in_flight_max,
        batch_entries_max=settings.batch_entries_max,
        batch_bytes_max=settings.batch_bytes_max,
        followers_max=settings.followers_max,
        key_window=settings.key_window,
        append_bytes_per_minute=settings.append_bytes_per_minute,
    )
    credentials = NodeCredentials(settings)
    access = credentials.access
    access.allowed_hosts = own_host_names(settings)
    certificate = credentials.certificate
    require_tokens(settings, os.environ, _try_port(settings, parent))
    require_fixed_directory(settings)
    is_log_new = not holds_log(settings.data_dir)
    if is_log_new:
        require_mounted(settings.data_dir)
    node = await _start_node(settings, access, is_listening=parent.listen_fd is not None)
    if is_log_new:
        _announce_new_log(settings)
    remember_tokens(settings)
    try:
        listeners = _open_listeners(settings, parent)
    except BaseException:
        await node.stop()
        raise
    stop = asyncio.Event()
    stop_requested = asyncio.Event()

    async def stop_on_request() -> None:
        await stop_requested.wait()
        try:
            await node.transfer_leadership(
                timeout_s=LEADERSHIP_TRANSFER_TIMEOUT_S, cause=ElectionCause.SHUTDOWN
            )
            if handed_over := app.log_routes.appends.handed_over:
                await asyncio.wait(handed_over, timeout=HAND_OVER_TIMEOUT_S)
            node.request_stop()  # Answer waiting requests before the server closes.
        finally:
            stop.set()

    _set_on_signals(stop_requested, *stop_signals())
    reload_requested = asyncio.Event()
    if settings.tokens is not None or certificate is not None:
        _set_on_signals(reload_requested, signal.SIGHUP)
    memory.tune_after_startup()
    self_check = SelfCheck(node, settings, access)
    tasks = [
        _start_task(self_check.run()),
        _start_task(_stop_when_fatal(node.fatal, stop)),
        _start_task(stop_on_request()),
        _start_task(memory.release_free_pages_regularly()),
        _start_task(credentials.keep_current(reload_requested)),
    ]
    try:
        app = create_app(
            node,
            limits=limits,
            default_timeout_s=settings.default_timeout,
            peer_client=PeerClient(lambda: access.node_token, node.connector),
            access=access,
            certificate=certificate,
            self_check=self_check,
        )
        if app.token_exchange is not None:
            tasks.append(_start_task(app.token_exchange.run()))
        with closing(app):
            await serve(
                app,
                node,
                stop=stop,
                listeners=listeners,
                fast_path=app.log_routes.serve_fast_path,
                error_response=app.log_routes.error_response,
                access=access,
                records_reads=settings.access_log == "all",
                certificate=certificate,
            )
    finally:
        for task in tasks:
            task.cancel()
        await node.stop()
    return node.fatal.is_set()


def _announce_new_log(settings: Settings) -> None:
    path = os.path.abspath(settings.data_dir)
    # No log exists yet: a secondary copies the master's, and a master may wait for the other nodes.
    text = "found no log in %s, so this node starts empty"
    _log.info(text, path, extra={"event": LOG_CREATED_EVENT})
    if has_shared_tokens(settings):
        advice = "That is expected if you have replaced its disk or data"
        if settings.role == "master" and not settings.secondaries:
            advice = (
                "No other node has the log, so new entries reuse its ids. If the disk is lost, "
                "follow docs/operations/recovery.md#restore-a-backup now"
            )
        _log.warning(
            "this node's cluster has run before, but its data directory was empty. %s. If the "
            "volume of %s is not mounted, stop the node, mount the volume, and add the volume to "
            "/etc/fstab",
            advice,
            path,
        )


def own_host_names(settings: Settings) -> frozenset[str]:
    """Return the names under which a node without tokens serves browsers.

    Another name may belong to a site that has pointed it at this node (DNS rebinding).
    """
    urls = settings.advertise_url, settings.peer_url
    advertised = [urlsplit(url).hostname or "" for url in urls]
    machine = socket.gethostname().lower()
    multicast_name = f"{machine.partition('.')[0]}.local"
    return frozenset({"localhost", settings.host.lower(), *advertised, machine, multicast_name})


def _open_listeners(settings: Settings, parent: ParentProcess) -> list[socket.socket]:
    if parent.listen_fd is None:
        return listen(settings.host, settings.port)
    inherited = socket.socket(fileno=parent.listen_fd)
    inherited.setblocking(False)  # noqa: FBT003 - it takes no keyword
    return [inherited]


async def _start_node(settings: Settings, access: Access, *, is_listening: bool) -> Node:
    try:
        return await start_node(
            settings, token=lambda: access.node_token, is_listening=is_listening
        )
    except StorageError as error:
        raise with_recovery_advice(error, settings) from error


def _start_task(work: Coroutine[object, None, None]) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    task.add_done_callback(_log_task_error)
    return task


def _log_task_error(task: asyncio.Task[None]) -> None:
    """Log a background task's exception, because the process exits before asyncio would."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("internal error", exc_info=error)


async def _stop_when_fatal(fatal: asyncio.Event, stop: asyncio.Event) -> None:
    await fatal.wait()
    stop.set()


def _simulate_partition(urls: list[str]) -> None:
    """Apply the lesson's partition, and confirm it with the log record that the parent awaits."""
    partitions.set_partitioned(urls)
    peers = ", ".join(urls) or "no node"
    _log.debug("partitioned from %s", peers, extra={"event": LogEvent.PARTITION_SIMULATED})


def _watch_parent(loop: asyncio.AbstractEventLoop) -> None:
    """Stop the node when stdin ends, because the parent closed it or died.

    Until then, each line on stdin lists the peers that the lesson has partitioned this node from.
    """
    with open(0, closefd=False) as stdin:
        for line in stdin:
            loop.call_soon_threadsafe(_simulate_partition, line.split())
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(STOP_TIMEOUT_S)
    os._exit(ExitCode.ENVIRONMENT)  # The node is hung, and no parent is left to kill it.


# --- the open-file limit --------------------------------------------------------------------------


def ensure_open_file_limit(count: int) -> None:
    """Raise this process's open-file limit to `count`, or as far as the system allows.

    Shells start with 1,024 (256 on macOS), which is below a node's subscriber limit, so further
    clients would wait forever. A higher limit is left unchanged.

    Call this while the process has one thread, because it also grows the kernel's descriptor table.
    Once threads share the table, each doubling blocks the thread that opens a file, such as the
    event loop, for 10 to 20 ms while the kernel synchronises all CPUs.
    """
    _raise_open_file_limit(count)
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    table_size = count if soft == resource.RLIM_INFINITY else min(count, soft)
    file = os.open(os.devnull, os.O_RDONLY)
    with suppress(OSError):
        os.close(fcntl(file, F_DUPFD_CLOEXEC, table_size - 1))
    os.close(file)


def _raise_open_file_limit(count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    new_limit = count if hard == resource.RLIM_INFINITY else min(count, hard)
    if soft in (resource.RLIM_INFINITY, new_limit) or soft > new_limit:
        return
    with suppress(ValueError, OSError):  # macOS has a hidden limit below its "infinity".
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))


# --- recovery advice for a lost or corrupt node.json ----------------------------------------------


def with_recovery_advice(error: StorageError, settings: Settings) -> StorageError:
    """Return an error with recovery advice if node.json is the cause, or else `error`."""
    directory = settings.data_dir
    if isinstance(error, DirectoryLockedError) or not _has_segments(directory):
        return error
    problem = _state_file_problem(directory)
    if not problem:
        return error
    return StorageError(
        f"{directory} holds segments of a log, but its {STATE_NAME} {problem}. "
        f"{_recovery_advice(settings)}. "
        "See docs/operations/corruption.md#replace-a-damaged-nodejson"
    )


def _state_file_problem(directory: str) -> str:
    """Say whether node.json is corrupt or missing, or return "" if it is not known to be."""
    try:
        state = load_node_state(PosixFilesystem(), os.path.join(directory, STATE_NAME))
    except FormatError:
        return ""
    except StorageError:
        return "is damaged"
    except OSError:
        return ""
    return "is missing" if state is None else ""


def _has_segments(directory: str) -> bool:
    try:
        return bool(os.listdir(os.path.join(directory, SEGMENTS_NAME)))
    except OSError:
        return False


def _recovery_advice(settings: Settings) -> str:
    """Return advice for recovering from a lost or corrupt node.json, by the node's role.

    The failover setting is only a hint, because the log's own mode was in the lost file.
    """
    refill = "Move the directory away and start this node again: it copies the log from its master"
    if settings.role == "secondary":
        return refill
    if not settings.secondaries:
        return (
            "If this is the only node, delete that file, move the directory away, and restore from "
            "that directory as from a backup, which keeps all the entries"
        )
    if settings.failover != "off" and 1 + len(settings.secondaries) >= FAILOVER_NODES_MIN:
        return (
            f"{refill}. If the log does not use failover, restore the log from a secondary instead"
        )
    words = ["replog", "restore", "--from", settings.secondaries[0], settings.data_dir]
    return (
        "Move the directory away, and keep it: it holds the only copy of any entries that were not "
        "yet replicated. If another node has been elected, start this one with --failover new. "
        f"Otherwise, restore the log with `{shlex.join(words)}`, and start this node again"
    )
