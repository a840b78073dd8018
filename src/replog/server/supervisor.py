"""Start, watch and stop the nodes of `replog up`.

Each node is a separate process whose stdin is a pipe from this one. A node stops when the pipe
closes, so it never outlives its parent, however the parent dies. This works on both Linux and
macOS.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import sys
import time
import webbrowser
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from threading import Thread
from typing import TYPE_CHECKING

from replog.common.command_line import shell_command
from replog.common.exit_codes import CommandError, ExitCode, fail
from replog.common.observability import (
    ACCESS_EVENT,
    LOG_CREATED_EVENT,
    REFUSALS_EVENT,
    START_FAILED,
)
from replog.common.printing import format_count, print_note, print_table, stream_style
from replog.common.process import stop_signals, write_in_background
from replog.common.text import printable
from replog.config.settings import ENVIRONMENT_PREFIX
from replog.core.effects import LogEvent
from replog.core.membership import FAILOVER_NODES_MIN
from replog.http.local_client import HOST, request
from replog.server.cluster_plan import PlannedNode
from replog.server.data_directories import (
    fail_if_running,
    has_log_without_failover,
    join_names,
    lock_files_of_running_nodes,
    remove_data,
    stop_command,
)
from replog.server.defaults import DEFAULT_DATA_DIR, DEFAULT_PORT, DEFAULT_SECONDARIES

if TYPE_CHECKING:  # The modules for `--lab` are slow to import, so they are loaded on demand.
    from replog.tools.lesson.player import Lesson
    from replog.tools.lesson.server import LessonServer


POLL_INTERVAL_S = 0.02
REJOIN_POLL_INTERVAL_S = 0.2
"""How often a stopped node is polled to see whether it is running again."""
BACKLOG = 2048
LESSON_PORT_OFFSET = 90
"""The port of the `--lab` lesson's web page, as an offset from the first node's port. The read-only
page for viewers uses the next port."""
SLOW_STARTUP_THRESHOLD_S = 5.0
STUCK_STARTUP_THRESHOLD_S = 30.0
"""After this long, the nodes' reasons are printed. Their advice does not fit a slow start."""
RESTART_DELAYS_S = (5.0, 10.0, 20.0)
"""The delays before successive restarts of a crashed node, long enough to watch a failover.

If the node runs for less than its last delay, the next delay applies. After the last one, the node
must be restarted by hand.
"""
NO_MASTER_NOTICE = "until then, appends are rejected after a few seconds and reads continue"
STOP_TIMEOUT_S = 0.85
"""How long the nodes get to stop before they are killed, which they tolerate like any crash.

A node needs up to 0.4 s for streams, 0.2 s for links and 0.2 s for its disk, and the cluster should
stop within one second.
"""
DISPLAY_VARIABLES = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")
PEER_FAILURE_EVENTS = frozenset(
    {LogEvent.LINK_LOST, LogEvent.LINK_REFUSED, LogEvent.DIAL_FAILED, LogEvent.PEER_HEALTH_CHANGED}
)
"""The log events with which nodes report a failed peer. They are hidden while a node is known to be
down, because `replog up` has already reported that."""
TRANSFER_EVENTS = PEER_FAILURE_EVENTS | {LogEvent.STEPPED_DOWN}
APPEND_EVENTS = frozenset(
    {
        LogEvent.ENTRY_RECEIVED,
        LogEvent.ENTRY_DELAYED,
        LogEvent.ENTRY_STORED,
        LogEvent.ENTRY_ACKNOWLEDGED,
        LogEvent.APPENDS_NOT_LOGGED,
    }
)
LOG_LINE_BYTES_MAX = 1024 * 1024


def node_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without REPLOG_ settings, which are meant for a single node."""
    return {
        name: value
        for name, value in environment.items()
        if not name.startswith(ENVIRONMENT_PREFIX)
    }


def bind_node_ports(
    nodes: Sequence[PlannedNode], suggested_command: str
) -> dict[str, socket.socket]:
    """Bind every node's port before any node starts. Errors include `suggested_command`.

    The nodes inherit the sockets. Early connections queue up, so a master that starts before its
    secondaries is not refused, and a port conflict is detected here.
    """
    listeners: dict[str, socket.socket] = {}
    try:
        for node in nodes:
            listeners[node.name] = bind_port(HOST, node.port, suggested_command)
    except CommandError:
        for listener in listeners.values():
            listener.close()
        raise
    return listeners


def bind_port(host: str, port: int, suggested_command: str) -> socket.socket:
    """Return a socket that listens on `host` and `port`. Raises: CommandError."""
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    # Accepted sockets inherit this option, so responses are sent immediately.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        listener.bind((host, port))
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        fail(
            f"port {port} on {host} cannot be used ({error.strerror}): stop the process that "
            f"listens there, or choose other ports: {suggested_command}",
            ExitCode.ENVIRONMENT,
        )
    return listener


class Supervisor:
    """Runs the planned nodes until a signal arrives or all of them have exited."""

    def __init__(
        self,
        nodes: Sequence[PlannedNode],
        *,
        data_dir: str,
        is_fresh: bool,
        failover: str | None = None,
        should_open_browser: bool = False,
        is_lab: bool = False,
        room: str = "",
        options: Mapping[str, object] | None = None,
    ) -> None:
        """Create a supervisor, which also serves the interactive lesson if `is_lab` is set.

        `room` is the address at which other people can watch the lesson. `failover` is None if the
        user did not choose a mode. `options` are those to keep in a suggested `replog up`.
        """
        self._nodes = nodes
        self._supervised_nodes = [node for node in nodes if not node.is_late]
        self._options = options or {}
        self._data_dir = data_dir
        self._is_fresh = is_fresh
        self._should_open_browser = should_open_browser
        self._lesson: Lesson | None = None
        if is_lab:
            from replog.tools.lesson.cluster_control import ClusterControl
            from replog.tools.lesson.player import Lesson

            self._lesson = Lesson(ClusterControl({node.url: node.port for node in nodes}, self))
        self._viewer_host = room
        self._lesson_servers: list[LessonServer] = []
        self._restart_events: dict[str, asyncio.Event] = {}
        self._pending_partitions: dict[str, deque[asyncio.Event]] = {
            node.name: deque() for node in nodes
        }
        """For each node by name, the `block_peers` calls that it has yet to confirm, in order."""
        self._started_at = time.monotonic()
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._listeners: dict[str, socket.socket] = {}
        self._log_relays: list[asyncio.Task[None]] = []
        self._down_nodes: dict[str, asyncio.Task[None]] = {}
        """For each stopped node by name, the task that waits for its return."""
        self._is_stopping = False
        self._is_ready = False
        self._has_startup_failure = False
        self._is_transferring = False
        self._requested_failover = failover
        self._failover = failover or "off"
        self._has_failover = False

    def _up_command(self, *, port: str = "", failover: str = "") -> str:
        """Return the command line for this cluster, optionally with another port or failover."""
        first = min(node.port for node in self._nodes)
        planned = {
            "failover": (failover or self._failover, "off"),
            "port": (port or first, DEFAULT_PORT),
            "secondaries": (len(self._nodes) - 1, DEFAULT_SECONDARIES),
            "data_dir": (self._data_dir, DEFAULT_DATA_DIR),
        }
        changes = {key: None if now == default else now for key, (now, default) in planned.items()}
        kept = {key: value for key, value in self._options.items() if key not in changes}
        # Repeating --fresh would delete the entries that are appended until then.
        return shell_command("up", **changes, **kept | {"fresh": None})

    def run(self) -> int:
        """Run the cluster until it stops, and return the exit code: 0 after Ctrl-C or SIGTERM."""
        fail_if_running(self._nodes, self._data_dir)
        self._listeners = bind_node_ports(self._nodes, self._up_command(port="PORT"))
        if self._lesson is not None:
            self._lesson_servers = self._open_lesson_servers(self._lesson)
        if self._is_fresh and (nodes := remove_data(self._data_dir)):
            print(f"deleted the data of {nodes} nodes in {self._data_dir}", flush=True)
        if self._failover == "new" and has_log_without_failover(self._nodes):
            self._failover = "off"  # `--failover new` does not apply to an existing log.
        # Blocked output must not stop this process from reading the nodes' logs and handling
        # signals.
        write_in_background(
            lambda lines: print_note(
                f"replog: {format_count(lines, 'line')} dropped here because the output was not "
                "being read"
            )
        )
        return asyncio.run(self._run())

    async def _run(self) -> int:
        stop = asyncio.Event()
        for number in stop_signals():
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        stop_task = asyncio.create_task(stop.wait())
        supervise_task = asyncio.create_task(self._start_and_watch())
        try:
            await asyncio.wait({stop_task, supervise_task}, return_when=asyncio.FIRST_COMPLETED)
            if supervise_task.done():
                return supervise_task.result()
        finally:
            supervise_task.cancel()
            stop_task.cancel()
            with contextlib.suppress(asyncio.CancelledError, CommandError):
                await supervise_task
            await self._stop_all()
        print(f"stopped · data is in {self._data_dir}")
        self._report_manually_started_nodes()
        return ExitCode.OK

    async def _start_and_watch(self) -> int:
        for node in self._nodes:
            if node.is_late:
                self._leave_to_user(node)
            else:
                await self._start(node)
        exit_tasks = {asyncio.create_task(self._supervise(node)) for node in self._supervised_nodes}
        lesson_tasks: set[asyncio.Task[object]] = set()
        try:
            ready = asyncio.create_task(self._wait_until_ready())
            await asyncio.wait({ready, *exit_tasks}, return_when=asyncio.FIRST_COMPLETED)
            if not ready.done():
                ready.cancel()
                return ExitCode.ENVIRONMENT  # A node could not start, and has logged why.
            self._is_ready = True
            if self._lesson_servers and not self._has_failover:
                print_note("the lesson is skipped: this log was created without failover")
                for page in self._lesson_servers:
                    page.close()
                self._lesson_servers = []
            self._print_summary(ready.result(), time.monotonic() - self._started_at)
            if self._lesson is not None and self._lesson_servers:
                from replog.tools.lesson.cluster_control import start_task

                lesson_tasks = {
                    start_task(self._lesson.run()),
                    *(start_task(page.run()) for page in self._lesson_servers),
                }
            await asyncio.wait(exit_tasks)
        finally:
            for task in (*exit_tasks, *lesson_tasks):
                task.cancel()
        print_note("replog: all nodes that this command started have exited")
        self._report_manually_started_nodes()
        return ExitCode.ENVIRONMENT

    def _leave_to_user(self, node: PlannedNode) -> None:
        """Release a late node's port, and print the command that starts it."""
        self._listeners[node.name].close()
        self._down_nodes[node.name] = asyncio.create_task(self._report_rejoin(node))
        advice = f"Start it later, in another terminal, with:\n    {node.shell_command()}"
        print_note(f"{node.url} is not started. {advice}")

    def _report_manually_started_nodes(self) -> None:
        """List the nodes that were restarted by hand, because this command does not stop them."""
        running = lock_files_of_running_nodes(self._nodes)
        if running:
            end = stop_command(running)
            print_note(
                f"these nodes were started by hand, and are still running: {join_names(running)}. "
                f"Stop with: {end}"
            )

    async def _start(self, node: PlannedNode) -> None:
        listener = self._listeners[node.name]
        needs_debug_log = self._lesson is not None or node.log_level == "debug"
        self._processes[node.name] = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "replog", "serve", *node.arguments),
            *("--log-level", "debug" if needs_debug_log else "info"),
            *("--log-format", "json"),
            *("--until-stdin-ends", "--listen-fd", str(listener.fileno())),
            pass_fds=(listener.fileno(),),
            env=node_environment(os.environ),
            stdin=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=LOG_LINE_BYTES_MAX,
            start_new_session=True,  # Only this process gets Ctrl-C, and it stops the nodes.
        )
        listener.close()  # Only the node holds the port now, so it closes when the node dies.
        self._log_relays.append(
            asyncio.create_task(self._relay_log(node, self._processes[node.name]))
        )

    async def _relay_log(self, node: PlannedNode, process: asyncio.subprocess.Process) -> None:
        """Print a node's log records at or above its log level, and announce a new master."""
        assert process.stderr is not None
        style = stream_style(sys.stderr)
        pending_partitions = self._pending_partitions[node.name]
        async for line in process.stderr:
            text = line.decode(errors="replace").rstrip("\n")
            if self._lesson is not None:
                self._lesson.handle_log_line(text)
            if (record := parse_log_record(text)) is None:
                print_note(text)  # This is not a log record, but other output such as a traceback.
                continue
            if record.event == LogEvent.PARTITION_SIMULATED and pending_partitions:
                pending_partitions.popleft().set()
            if self._is_transferring and record.event in TRANSFER_EVENTS:
                continue
            if record.event in PEER_FAILURE_EVENTS and self._lesson is None:
                # This record says that a peer failed. Wait until the supervisor has noticed whether
                # that peer's process exited, so that the same crash is not printed twice. With
                # `--lab` there is no wait, because it would delay the live display.
                await asyncio.sleep(REJOIN_POLL_INTERVAL_S)
            if record.event == LogEvent.ELECTED and self._is_ready and not self._is_stopping:
                print_note(f"{style.green('✓')} {node.url} is the master now")
            if self._should_print(node, record):
                print_note(record.text.replace(" WARNING ", f" {style.yellow('WARNING')} ", 1))
        while pending_partitions:  # The node has exited, so it has no connections left to block.
            pending_partitions.popleft().set()

    def _should_print(self, node: PlannedNode, record: LogRecord) -> bool:
        levels = logging.getLevelNamesMapping()
        if record.event in (ACCESS_EVENT, REFUSALS_EVENT):
            return True
        if self._is_stopping:
            return levels[record.level] > logging.WARNING
        if node.log_level is None and record.event == LOG_CREATED_EVENT:
            return True
        if node.log_level is None and record.event in APPEND_EVENTS:
            return self._lesson is None
        if node.log_level is None and record.event == LogEvent.ELECTED:
            return False  # The supervisor announces the new master itself.
        if record.event in PEER_FAILURE_EVENTS:
            if self._down_nodes:
                return False
            if node.log_level is None:
                # No node is restarting, so all but a first contact is a fault or its end.
                return not record.text.endswith(" is reachable")
        return levels[record.level] >= levels[(node.log_level or "warning").upper()]

    # --- fault injection: see `ProcessController` in `replog.tools.lesson.cluster_control` --------

    def _node_name(self, url: str) -> str:
        return next(node.name for node in self._nodes if node.url == url)

    def kill(self, url: str) -> None:
        """Kill a node's process; it stays down until `restart`."""
        name = self._node_name(url)
        if name not in self._restart_events and self._processes[name].returncode is None:
            self._restart_events[name] = asyncio.Event()
            send_signal(self._processes[name], signal.SIGKILL)

    def restart(self, url: str) -> None:
        """Restart a node that `kill` stopped."""
        if (restart_event := self._restart_events.get(self._node_name(url))) is not None:
            restart_event.set()

    async def block_peers(self, url: str, others: Iterable[str]) -> None:
        """Send a node the peers that it is partitioned from, and wait until it confirms them."""
        name = self._node_name(url)
        process = self._processes[name]
        if (
            process.stdin is not None
            and process.returncode is None
            and name not in self._restart_events
        ):
            confirmed = asyncio.Event()
            self._pending_partitions[name].append(confirmed)
            process.stdin.write(f"{' '.join(others)}\n".encode())
            await confirmed.wait()

    def _open_lesson_servers(self, lesson: Lesson) -> list[LessonServer]:
        from replog.tools.lesson.server import LessonServer

        port = min(node.port for node in self._nodes) + LESSON_PORT_OFFSET
        suggested_command = self._up_command(port="PORT")
        servers = [
            LessonServer(lesson, bind_port(HOST, port, suggested_command), is_presenter=True)
        ]
        if self._viewer_host:
            listener = bind_port(self._viewer_host, port + 1, suggested_command)
            servers.append(LessonServer(lesson, listener, is_presenter=False))
            servers[0].viewer_url = servers[1].url
        return servers

    async def _supervise(self, node: PlannedNode) -> None:
        """Restart a node when it crashes. Return if it stops on request or keeps crashing."""
        crashes = 0
        while True:
            started_at = time.monotonic()
            status = await self._processes[node.name].wait()
            if node.name not in self._down_nodes:
                self._down_nodes[node.name] = asyncio.create_task(self._report_rejoin(node))
            if crashes and time.monotonic() - started_at > RESTART_DELAYS_S[crashes - 1]:
                crashes = 0
            if node.name in self._restart_events:
                print_note(f"{node.url} was stopped by the lesson, and will return")
                await self._restart_events[node.name].wait()
            elif status and self._is_ready and crashes < len(RESTART_DELAYS_S):
                await self._wait_before_restart(node, status, RESTART_DELAYS_S[crashes])
                crashes += 1
            else:
                self._report_exit(node, status)
                return
            try:
                self._listeners |= bind_node_ports([node], self._up_command(port="PORT"))
            except CommandError as error:  # Another process took the port.
                print_note(f"{node.url} cannot be restarted: {error}")
                return
            self._restart_events.pop(node.name, None)
            await self._start(node)

    async def _wait_before_restart(self, node: PlannedNode, status: int, seconds: float) -> None:
        """Report the crash and its effect on appends, and wait until the restart is due."""
        running_count = len(self._nodes) - len(self._down_nodes)
        accepts_appends = (
            2 * running_count > len(self._nodes) if self._has_failover else node.role != "master"
        )
        consequence = "" if accepts_appends else f"; {NO_MASTER_NOTICE}"
        print_note(
            f"{_describe_exit(node, status)}, and will be restarted in {seconds:.0f} s{consequence}"
        )
        await asyncio.sleep(seconds)

    async def _report_rejoin(self, node: PlannedNode) -> None:
        """Report when a stopped node is back and caught up, however it was restarted."""
        is_caught_up = False
        while not is_caught_up:
            await asyncio.sleep(REJOIN_POLL_INTERVAL_S)
            is_caught_up = await has_caught_up(node)
        role = (await self._fetch_roles()).get(node.name)
        role = "the master" if role == "master" else "a secondary"
        change = "has joined" if node.is_late else "is back"
        print_note(f"{stream_style(sys.stderr).green('✓')} {node.url} {change}, as {role}")
        del self._down_nodes[node.name]

    async def _fetch_roles(self) -> dict[str, str]:
        """Return the current role of each reachable node, by name."""
        responses = await asyncio.gather(*(get_json(node, "/health") for node in self._nodes))
        health_by_name = {
            node.name: response[1]
            for node, response in zip(self._nodes, responses, strict=True)
            if response is not None
        }
        self._has_failover = any(health.get("voting") for health in health_by_name.values())
        return {name: str(health.get("role")) for name, health in health_by_name.items()}

    async def _wait_for_initial_roles(self) -> dict[str, str]:
        """Return each node's role, once there is a master and another node could replace it."""
        deadline = time.monotonic() + SLOW_STARTUP_THRESHOLD_S
        has_late_node = any(node.is_late for node in self._nodes)
        while True:
            roles = await self._fetch_roles()
            # Failover becomes active only once every node has caught up, including the late ones.
            is_about_to_start = self._failover != "off" and not has_late_node
            is_enabled = self._has_failover or is_about_to_start
            is_waiting = is_enabled and len(self._nodes) >= FAILOVER_NODES_MIN
            if is_waiting:
                # One node is proof enough, and a secondary may need a second longer to report it.
                is_waiting = not any([await has_caught_up(node) for node in self._nodes])
                roles = await self._fetch_roles()  # Failover may just have become active.
            if "master" in roles.values() and not is_waiting:
                return roles
            if time.monotonic() > deadline:
                if is_waiting:
                    first = min(self._nodes, key=lambda node: node.port)
                    print_note(
                        "not all nodes are voters yet, so failover may not work; "
                        f"check with `{shell_command('members', url=first.url)}`"
                    )
                return roles
            await asyncio.sleep(POLL_INTERVAL_S)

    def _report_exit(self, node: PlannedNode, status: int) -> None:
        description = _describe_exit(node, status)
        if self._is_ready:
            advice = f"Start it again, in another terminal, with:\n    {node.shell_command()}"
            print_note(f"{description}. {advice}")
        else:
            print_note(f"{description} before all nodes were ready: the others are stopped as well")
            if not self._has_startup_failure:
                print_note("Start one node separately to see its error:")
                print_note(
                    "\n".join(f"    {planned_node.shell_command()}" for planned_node in self._nodes)
                )
            self._has_startup_failure = True

    async def _wait_until_ready(self) -> dict[str, str]:
        """Return the nodes' roles once all of them are ready."""
        last_text = ""
        waiting = self._supervised_nodes
        while waiting:
            responses = [(node, await reasons_not_ready(node)) for node in waiting]
            waiting = [node for node, reasons in responses if reasons]
            text = "; ".join(f"{node.url}: {reasons}" for node, reasons in responses if reasons)
            waited_s = time.monotonic() - self._started_at
            text = f"not ready yet: {text}" if waited_s > STUCK_STARTUP_THRESHOLD_S else "starting…"
            if waiting and waited_s > SLOW_STARTUP_THRESHOLD_S and text != last_text:
                last_text = text
                print_note(text)
            if waiting:
                await asyncio.sleep(POLL_INTERVAL_S)
        return await self._make_first_node_the_master(await self._wait_for_initial_roles())

    async def _make_first_node_the_master(self, roles: dict[str, str]) -> dict[str, str]:
        """Transfer the leadership if another node was elected, and return the new roles.

        The directory names, `--delay` and the manual's examples assume the first start's roles.
        """
        first = min(self._nodes, key=lambda node: node.port)
        deadline = time.monotonic() + STUCK_STARTUP_THRESHOLD_S
        while self._has_failover and roles.get(first.name) != "master":
            self._is_transferring = True
            status, _ = await request(first.port, "PUT", "/members/master", {"node": first.url})
            if status == HTTPStatus.NOT_FOUND or time.monotonic() > deadline:
                check = shell_command("members", url=first.url)
                print_note(f"{first.url} did not become the master; check with `{check}`")
                break
            await asyncio.sleep(REJOIN_POLL_INTERVAL_S)
            roles = await self._fetch_roles()
        self._is_transferring = False
        return roles

    def _print_failover_mode(self) -> None:
        """Say if failover is off, or if the existing log overrides the mode that was requested."""
        if self._has_failover and self._requested_failover == "off":
            print(
                f"failover stays on, because the log in {self._data_dir} already uses failover; "
                "for a fixed master, choose another directory (--data-dir DIR, or make up "
                "DATA=DIR), or delete this one"
            )
        elif not self._has_failover and len(self._nodes) >= FAILOVER_NODES_MIN:
            if self._failover != "off":
                print("failover is not active yet, so appends need this master")
                return
            if self._requested_failover == "off":  # Enabling failover is permanent.
                print("failover is off, so appends need this master")
                return
            if self._requested_failover == "new":
                print(
                    f"failover stays off, because the log in {self._data_dir} does not use failover"
                )
            advice = self._up_command(failover="on")
            print(f"failover is off, so appends need this master; to turn it on:  {advice}")

    def _print_summary(self, roles: Mapping[str, str], took_s: float) -> None:
        nodes = sorted(self._nodes, key=lambda node: node.port)
        rows = [(roles.get(node.name, "-"), node.url, node.data_dir) for node in nodes]
        url = nodes[0].url
        print_table(("ROLE", "URL", "DATA"), rows)
        self._print_failover_mode()
        page = f"{url}/console"
        print(f"console:  {page}")
        for server in self._lesson_servers:
            print(server.announcement)
        if self._lesson_servers:
            page = self._lesson_servers[0].url
        example = f""" · try:  curl -d '{{"message":"hello"}}' {url}/logs"""
        print(f"ready in {took_s:.1f} s{'' if self._lesson_servers else example}")
        # Without a display, Python would start a text browser in this terminal.
        has_screen = sys.platform == "darwin" or any(map(os.environ.get, DISPLAY_VARIABLES))
        if self._should_open_browser and has_screen:
            Thread(target=webbrowser.open, args=(page,), daemon=True).start()

    async def _stop_all(self) -> None:
        self._is_stopping = True
        for task in self._down_nodes.values():
            task.cancel()
        urls = {node.name: node.url for node in self._nodes}
        processes = {urls[name]: process for name, process in self._processes.items()}
        await stop_processes(processes, within_s=STOP_TIMEOUT_S)
        await asyncio.gather(*self._log_relays)


def send_signal(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Send a signal to a process that may have exited.

    asyncio's `send_signal` polls first. If the process has just exited, that takes its exit status
    from the watcher, which then reports 255.
    """
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)


async def stop_processes(
    processes: Mapping[str, asyncio.subprocess.Process], *, within_s: float
) -> None:
    """Send SIGTERM to all running processes, and kill those still running after `within_s`."""
    running = {name: process for name, process in processes.items() if process.returncode is None}
    exit_tasks = {asyncio.create_task(process.wait()) for process in running.values()}
    for process in running.values():
        send_signal(process, signal.SIGTERM)
        # A process that is paused by SIGSTOP must resume to handle SIGTERM.
        send_signal(process, signal.SIGCONT)
    if exit_tasks:
        await asyncio.wait(exit_tasks, timeout=within_s)
    for name, process in running.items():
        if process.returncode is None:
            print_note(f"{name} did not stop within {within_s:g} s: killed")
            send_signal(process, signal.SIGKILL)
    await asyncio.gather(*exit_tasks)


async def get_json(node: PlannedNode, path: str) -> tuple[bool, dict[str, object]] | None:
    """Send a GET request. Return whether it got 200 and the JSON body, or None if it failed."""
    status, body = await request(node.port, "GET", path)
    return (status == 200, body if isinstance(body, dict) else {}) if status else None


async def has_caught_up(node: PlannedNode) -> bool:
    """Return whether a node is ready, has caught up and, with failover, is a voter."""
    response = await get_json(node, "/readyz?caught_up=1")
    return response is not None and response[0]


async def reasons_not_ready(node: PlannedNode) -> str:
    """Return the reasons from a node's /readyz; "" if it is ready."""
    response = await get_json(node, "/readyz")
    if response is None:
        return "unreachable"
    is_ready, body = response
    if is_ready:
        return ""
    reasons = body.get("reasons")
    if isinstance(reasons, list):
        return ", ".join(str(reason) for reason in reasons)
    return str(body.get("detail") or "is not ready")


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A record of a node's log. `text` is the whole record in the plain log format."""

    level: str
    event: str | None
    text: str


def parse_log_record(line: str) -> LogRecord | None:
    """Parse a line of a node's JSON log; return None for any other output."""
    try:
        fields = json.loads(line)
        clock = datetime.fromisoformat(fields["time"]).astimezone().strftime("%H:%M:%S.%f")[:-3]
        level = fields["level"].upper()
        text = f"{clock} {level:<7} {fields['node']}  {printable(fields['message'])}"
        if fields.get("event") == START_FAILED:
            text = f"replog: {fields['message']}"
    except ValueError, KeyError, TypeError:
        return None
    if trace := fields.get("trace"):
        text += f"\n{trace}"
    return LogRecord(level, fields.get("event"), text)


def _describe_exit(node: PlannedNode, status: int) -> str:
    cause = f"exited with status {status}" if status else "was stopped"
    if status < 0:
        cause = f"was killed by {_signal_name(-status)}"
    return f"{stream_style(sys.stderr).red('✗')} {node.url} {cause}"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
