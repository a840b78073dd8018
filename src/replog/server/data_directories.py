"""Inspects and deletes the data directories that an earlier `replog up` left."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
from collections.abc import Iterable, Mapping, Sequence
from urllib.parse import urlsplit

from replog.common.command_line import shell_command
from replog.common.exit_codes import ExitCode, fail
from replog.core.errors import DirectoryLockedError, StorageError
from replog.server.cluster_plan import PlannedNode, plan_nodes
from replog.storage.files import PosixFilesystem

NODE_NAME_PATTERN = re.compile(r"master|secondary-[1-9][0-9]*")
LOCK_FILE = "lock"
SEGMENTS_DIRECTORY = "segments"
NODE_STATE_FILE = "node.json"
"""The file that marks a node's data directory. `remove_data` skips directories without it."""


def fail_if_running(nodes: Sequence[PlannedNode], data_dir: str) -> None:
    """Fail if any node of `data_dir` is already running."""
    running = lock_files_of_running_nodes(nodes)
    if not running:
        return
    # Use the stored ports, because this command's options may differ. A node started on other ports
    # would find no peers, and a master would accept appends without them.
    nodes = stored_cluster_plan(data_dir, running) or nodes
    running = lock_files_of_running_nodes(nodes)
    missing = [node for node in nodes if node.name not in running]
    if missing:
        lines = "".join(f"\n    {node.shell_command()}" for node in missing)
        text = (
            f"the cluster in {data_dir} is partly running (running: {join_names(running)}; "
            "stopped: "
            f"{join_names(node.name for node in missing)}). Start the stopped nodes with:{lines}\n "
            f" or stop the running ones, to start all of them here: {stop_command(running)}"
        )
    else:
        text = (
            f"the cluster in {data_dir} is already running: stop it with Ctrl-C in its terminal, "
            "or start a second one: "
            + shell_command("up", failover="new", port="PORT", data_dir="DIR")
        )
    fail(text, ExitCode.ENVIRONMENT)


def stored_cluster_plan(
    data_dir: str, names: Iterable[str], *, log_id: str | None = None
) -> Sequence[PlannedNode]:
    """Rebuild the plan of an earlier `replog up` from the node.json of a node in `names`.

    The result is empty if `replog up` did not start them, or if their log is not `log_id`.
    """
    from replog.storage.node_state import load_node_state

    for name in names:
        state = load_node_state(PosixFilesystem(), os.path.join(data_dir, name, NODE_STATE_FILE))
        if state is None or log_id not in (None, state.log_id):
            continue
        port = min((urlsplit(url).port or 0 for url in state.members), default=0)
        if not port:
            continue
        planned = plan_nodes(
            secondaries=len(state.members) - 1,
            port=port,
            data_dir=data_dir,
            delays={},
            log_level="warning",
        )
        if set(state.members) == {node.url for node in planned}:
            return planned
    return ()


def lock_files_of_running_nodes(nodes: Sequence[PlannedNode]) -> dict[str, str]:
    """Return the lock files of the running `nodes`, by node name."""
    locks = {node.name: os.path.join(node.data_dir, LOCK_FILE) for node in nodes}
    return {name: lock for name, lock in locks.items() if _is_locked(lock)}


def has_log_without_failover(nodes: Sequence[PlannedNode]) -> bool:
    """Return whether an earlier run left a log whose failover is neither active nor pending."""
    segments = [os.path.join(node.data_dir, SEGMENTS_DIRECTORY) for node in nodes]
    has_log = any(os.path.isdir(path) and os.listdir(path) for path in segments)
    return has_log and not any(map(_has_stored_failover, nodes))


def _has_stored_failover(node: PlannedNode) -> bool:
    from replog.storage.node_state import load_node_state

    try:
        state = load_node_state(PosixFilesystem(), os.path.join(node.data_dir, NODE_STATE_FILE))
    except OSError, StorageError:  # The node reports this when it starts.
        return False
    return state is not None and state.has_failover


def join_names(names: Iterable[str]) -> str:
    return " and ".join(names)


def stop_command(running: Mapping[str, str]) -> str:
    """Return a shell command that stops the running nodes, given their lock files."""
    return f"kill $(lsof -t {shlex.join(running.values())})"


def _is_locked(lock: str) -> bool:
    if not os.path.exists(lock):
        return False
    try:
        PosixFilesystem().lock(lock).close()
    except DirectoryLockedError:
        return True
    except OSError:
        return False  # The node reports the error when it starts.
    return False


def remove_data(data_dir: str) -> int:
    """Delete the node directories of earlier runs, and return how many there were.

    Raises:
        DirectoryLockedError: a running node has one open. Nothing was deleted.
        CommandError: one cannot be deleted. If it is a link or a mount point, nothing was deleted.
    """
    names = os.listdir(data_dir) if os.path.isdir(data_dir) else []
    ours = [
        os.path.join(data_dir, name) for name in sorted(names) if NODE_NAME_PATTERN.fullmatch(name)
    ]
    directories = [path for path in ours if os.path.exists(os.path.join(path, NODE_STATE_FILE))]
    for path in directories:
        if os.path.islink(path) or os.path.ismount(path):  # The target may hold unrelated data.
            fail(
                f"--fresh: {path} is a link or a mount point ({os.path.realpath(path)}). Nothing "
                "was deleted: empty that directory yourself, and run this again",
                ExitCode.ENVIRONMENT,
            )
    with contextlib.ExitStack() as locks:
        try:
            for path in directories:
                lock = PosixFilesystem().lock(os.path.join(path, LOCK_FILE))
                locks.callback(lock.close)
            for path in directories:
                shutil.rmtree(path)
        except OSError as error:
            fail(
                f"--fresh: {error.filename} cannot be deleted: {error.strerror}",
                ExitCode.ENVIRONMENT,
            )
    return len(directories)
