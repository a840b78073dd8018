"""Checks of the directories that users name, such as a data directory."""

from __future__ import annotations

import os
import re


def holds_log(directory: str) -> bool:
    """Return whether a node has used `directory` as its data directory."""
    return any(os.path.exists(os.path.join(directory, name)) for name in ("node.json", "segments"))


def expand_home(directory: str) -> str:
    """Expand `~` to the home directory, as a shell does.

    If a directory literally named `~` already holds a log, it is kept and returned as `./~`.
    """
    # `replog serve` keeps node.json in the directory itself; `replog up` keeps it in master/.
    nodes = ("", "master")
    if any(os.path.exists(os.path.join(directory, node, "node.json")) for node in nodes):
        return f"./{directory}" if directory.startswith("~") else directory
    return os.path.expanduser(directory)


_QUOTES = tuple("\"'`\u2018\u2019\u201c\u201d\u201e")
_TIME_OF_DAY_PATTERN = re.compile(r"[^:]*[0-9]:[0-5][0-9](?![0-9])")
"""Matches a name whose first colon belongs to a time, as in `orders-2026-12-20T08:00`."""
_HOST_AND_PORT_PATTERN = re.compile(r"(.*@)?[0-9]{1,3}(\.[0-9]{1,3}){3}:|.*@[A-Za-z][^:]*:")
"""Matches `10.0.0.5:22` and `root@nas1:22`, whose port would pass for the minutes of a time."""


def describe_unlikely_path(path: str) -> str | None:
    """Return why `path` was probably not meant as a relative path, as a predicate, or None."""
    if os.path.isabs(path):  # On Windows, this includes C:\logs and \\server\logs.
        return None
    first = path.partition("/")[0]
    if first.lstrip().startswith(_QUOTES):
        return "starts with a quote"
    if first.startswith("$"):
        return "starts with a variable that was not expanded"
    if os.path.expanduser(first) != first:
        return "starts with a ~ that was not expanded"
    is_time = _TIME_OF_DAY_PATTERN.match(first) and not _HOST_AND_PORT_PATTERN.match(first)
    if first.startswith("\\\\") or (":" in first and not is_time):
        return "looks like a URL or a remote location"
    return None


def literal_tilde_warning(directory: str) -> str | None:
    """Return a warning if a path from `expand_home` uses a directory literally named `~`."""
    if not directory.startswith("./~"):
        return None
    return (
        f"the log is in {directory}, under a directory literally named ~. To keep the log in your "
        "home directory, stop its nodes and move the directory to "
        f"{os.path.expanduser(directory[2:])}"
    )
