"""`replog backup`: copy the log into a folder, and each further time what is new.

SHELL.
"""

from __future__ import annotations

import json
import shlex
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from replog.cli.node_client import NodeClient, UrlOption, ask_any
from replog.cli.output import (
    DEFAULT_URL,
    ExitCode,
    Format,
    JsonOption,
    OutputOption,
    ProgressLine,
    at_url,
    chosen,
    count,
    fail,
    note,
    own_command,
    style_of,
)

if TYPE_CHECKING:
    from replog.core.types import Head
    from replog.storage.backup import Backup, Listing

SEGMENT_WITHIN_S = 60.0
"""A node may be silent for so long: it verifies a file before it gives the first byte."""


def backup(
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="a folder, which is made where it is missing")
    ],
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Copy the log into a folder; the next time, what is new.

    \b
    replog backup /backup/orders                  everything that is committed
    replog verify /backup/orders                  every hash of the copy
    replog restore --from /backup/orders data     a new log with these entries

    Any node can be asked. All that is copied is verified. Exit code 5: no node was reached, or the
    connection broke off; run it again, and it goes on. Exit code 7: what the node gives does not
    verify, or does not follow on the copy.
    """
    from replog.core.errors import DirectoryLockedError
    from replog.node.directory import lock_directory
    from replog.storage.backup import Backup
    from replog.storage.files import PosixFilesystem

    form = chosen(output, as_json=as_json)
    filesystem = PosixFilesystem()
    try:
        lock = lock_directory(filesystem, directory)
    except DirectoryLockedError:
        fail(f"another backup into {directory} runs, or a node on it", ExitCode.ENVIRONMENT)
    try:
        copy = Backup(filesystem, directory)
        ask_any(url, lambda node: _extend(copy, directory, node))
    finally:
        lock.close()
    _tell(copy, directory, form)


def _extend(copy: Backup, directory: str, node: NodeClient) -> None:
    """Copy what the node has and the folder has not."""
    from replog.storage.backup import CannotResumeError, OtherHistoryError

    listing = _listing(node)
    log_id = listing.log_id
    if log_id is None:
        fail(f"{node.url} holds no log yet", ExitCode.ENVIRONMENT)
    line = ProgressLine()

    def fetch(first: int, start: int) -> bytes:
        path, wanted = f"/segments/{first}", f"bytes={start}-"
        answer = node.ask("GET", path, range_=wanted, within_s=SEGMENT_WITHIN_S)
        return answer.body if answer.status == 206 else answer.body[start:]  # a proxy's doing

    def show(head: Head) -> None:
        line.show(lambda: f"entry {head.last_id} of {listing.last_id} from {node.url}")

    new = shlex.quote(f"{directory.rstrip('/')}-{log_id[:8]}")
    begin_anew = f"begin a new one:\n  {own_command()} backup {new}{at_url(node.url)}"
    try:
        copy.extend(log_id, listing.segments, fetch, progress=show)
    except CannotResumeError as error:
        text = f"{directory} cannot go on with the log of {node.url}: {error}"
        fail(f"{text}. Keep this backup, and {begin_anew}", ExitCode.ENVIRONMENT)
    except OtherHistoryError as error:
        text = f"{directory} and {node.url} do not agree: {error}"
        fail(
            f"{text}. `{own_command()} doctor` says whether the node is damaged: then ask another "
            f"one. If entries of the log were given up, keep this backup, and {begin_anew}",
            ExitCode.VERIFICATION_FAILED,
        )
    finally:
        line.end()
    if copy.head.last_id > listing.last_id:
        note(f"{node.url} is behind: it shows entries up to {listing.last_id} now")


def _listing(node: NodeClient) -> Listing:
    """Return which log a node has, and its committed files."""
    import msgspec

    from replog.storage.backup import Listing

    try:
        return msgspec.json.decode(node.ask("GET", "/segments").body, type=Listing)
    except msgspec.DecodeError as error:
        fail(f"{node.url} does not answer as a node does: {error}", ExitCode.ENVIRONMENT)


def _tell(copy: Backup, directory: str, form: Format) -> None:
    head = copy.head
    if form.is_json:
        members = {
            "directory": directory,
            "log_id": copy.log_id,
            "first_id": copy.first_id,
            "head": {"last_id": head.last_id, "hash": head.hash.hex()},
            "copied_bytes": copy.copied,
        }
        print(json.dumps(members))
        return
    entries = f"{copy.first_id} to {head.last_id}" if head.last_id else "no entries yet"
    cells = (directory, entries, f"{count(copy.copied, 'byte')} copied", f"head {head.hash.hex()}")
    if sys.stdout.isatty():
        print("  " + "   ".join((*cells, style_of(sys.stdout).green("ok"))))
    else:
        print("\t".join(cells))
