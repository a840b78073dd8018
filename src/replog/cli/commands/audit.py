"""`replog prove` and `replog export`: what an auditor gets, and how `replog verify` checks it.

SHELL.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Final
from urllib.parse import urlencode

import typer

from replog.cli.commands.read import moment_of
from replog.cli.node_client import NodeClient, UrlOption, ask_any
from replog.cli.output import (
    DEFAULT_URL,
    CommandError,
    ExitCode,
    count,
    fail,
    note,
    parse_topic,
)
from replog.core.text import printable

LINES: Final = "application/x-ndjson"
PAGE_BYTES: Final = 4 * 1024 * 1024
FIRST_PAGE: Final = 100
PAGE_MAX: Final = 10_000

KEY_LETTERS: Final = 44
"""Behind the second + of a verifier key."""

PROOF: Final = b"c2sp.org/tlog-proof@"
FIRST_PROOF: Final = "first.tlog-proof"

NotaryOption = Annotated[
    str,
    typer.Option(
        "--notary",
        envvar="REPLOG_NOTARY",
        metavar="DIR|URL",
        help="the notary's folder, or where it is shown",
        show_envvar=True,
    ),
]


def prove(
    entry_id: Annotated[int, typer.Argument(metavar="ID", min=1, help="the entry")],
    notary: NotaryOption,
    url: UrlOption = DEFAULT_URL,
) -> None:
    """Print the proof of one entry: what, when, and who.

    \b
    replog prove 17 --notary /srv/notary > entry-17.tlog-proof
    replog verify entry-17.tlog-proof --key KEY

    The entry comes from a node, the proof from the notary's folder or its URL.
    """
    from replog.notary.checkpoints import BadNoteError
    from replog.notary.proofs import ProofError, folder_at, prove

    leaf = ask_any(url, lambda node: node.ask("GET", f"/logs/{entry_id}?with=leaf").body)
    try:
        print(prove(folder_at(notary), leaf), end="")
    except (BadNoteError, ProofError) as error:
        fail(str(error), ExitCode.ENVIRONMENT)


def export(
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="a new folder")],
    notary: NotaryOption,
    since: Annotated[
        str | None, typer.Option("--since", metavar="TIME", help="what was stored then or later")
    ] = None,
    until: Annotated[
        str | None, typer.Option("--until", metavar="TIME", help="what was stored before then")
    ] = None,
    topic: Annotated[
        str | None, typer.Option("--topic", metavar="TOPIC", help="only its entries")
    ] = None,
    url: UrlOption = DEFAULT_URL,
) -> None:
    """Write an extract of the log that proves itself.

    \b
    replog export audit-2026-12 --since 2026-12-15 --until 2026-12-22 --notary /srv/notary

    The folder has the entries as a table and as they were signed, the proofs, the program that
    checks them, and a README for whoever gets it. It begins with the last entry before the time and
    ends with the first one after it, so that nothing can be left out at the ends.
    """
    from replog.notary.checkpoints import BadNoteError
    from replog.notary.proofs import ProofError, export, folder_at, newest

    topic = parse_topic(topic)
    if os.path.exists(folder):
        fail(f"{folder} is there already: give a new folder", ExitCode.USAGE)
    read = folder_at(notary)
    asked = f"from {since or 'the beginning'} to {until or 'now'}, {topic or 'all topics'}"
    try:
        wanted = _Extract(since and moment_of(since), until and moment_of(until), topic)

        def write(node: NodeClient) -> tuple[int, int, int]:
            return export(read, wanted.leaves(node, newest(read).size), folder, asked)

        written, first, last = ask_any(url, write)
    except (BadNoteError, ProofError) as error:
        fail(str(error), ExitCode.ENVIRONMENT)
    note(f"{folder} has {count(written, 'entry')}, from {first} to {last}")


@dataclass(frozen=True)
class _Extract:
    """Which part of the log is asked for."""

    since: str | None
    until: str | None
    topic: str | None

    def leaves(self, node: NodeClient, signed: int) -> Iterator[bytes]:
        """Yield the leaves, with the one before and the one after where all topics are shown."""
        first = _first_since(node, self.since) if self.since else None
        behind = _first_since(node, self.until) if self.until else None
        if self.topic is None:
            beginning = int(node.ask("GET", "/logs?limit=0").headers.get("log-first", "1"))
            first = beginning if first is None else max(beginning, first - 1)
            last = signed if behind is None else behind
        else:
            last = signed if behind is None else behind - 1
        yield from self._pages(node, first or 1, min(last, signed))

    def _pages(self, node: NodeClient, first: int, last: int) -> Iterator[bytes]:
        size = FIRST_PAGE
        while first <= last:
            query = {"with": "leaf", "from": first, "limit": size}
            query |= {} if self.topic is None else {"topic": self.topic}
            body = node.ask("GET", f"/logs?{urlencode(query)}", accept=LINES).body
            leaves = body.splitlines()
            for leaf in leaves:
                first = json.loads(leaf)["id"] + 1
                if first - 1 > last:
                    return
                yield leaf
            if len(leaves) < size:
                return
            size = max(1, min(PAGE_MAX, PAGE_BYTES * len(leaves) // len(body)))


def _first_since(node: NodeClient, time: str) -> int:
    """Return the first entry that was stored at that time or later, or the next one to come."""
    answer = node.ask("GET", f"/logs?{urlencode({'since': time, 'limit': 1})}", accept=LINES)
    if answer.body:
        return int(json.loads(answer.body)["id"])
    return int(answer.headers["log-committed"]) + 1


# --- checking -----------------------------------------------------------------------------------


def is_extract(path: str) -> bool:
    """Return whether a path is what `prove` or `export` wrote, and no data directory."""
    proof = os.path.join(path, FIRST_PROOF) if os.path.isdir(path) else path
    try:
        with open(proof, "rb") as file:
            return file.read(len(PROOF)) == PROOF
    except OSError:
        return False


def verify_extract(path: str, key: str) -> str:
    """Return what a proof or an extract says, for people. Raises: CommandError."""
    from replog.notary import verify

    if len(key.split("+", 2)[-1]) != KEY_LETTERS:
        raise CommandError("--key is no whole verifier key: nothing was checked", ExitCode.USAGE)
    try:
        if os.path.isdir(path):
            return "\n".join(map(printable, f"{path}: {verify.verify(path, key)}".split("\n")))
        leaf, index, _, size, at = verify.proven(path, key)
        entry = json.loads(leaf)
    except (ValueError, LookupError, TypeError, OSError, RecursionError) as error:
        raise CommandError(f"{path}: {error}", ExitCode.VERIFICATION_FAILED) from None
    name = key.partition("+")[0]
    topic = f", topic {entry['topic']}" if "topic" in entry else ""
    by = f", by {entry['by']}" if "by" in entry else ""
    stored = entry["time"][:19].replace("T", " ")
    told = f"entry {index + 1:,} of {size:,}, signed by {name} at {at}: {entry['message']}"
    return printable(f"{told}, {stored} UTC{topic}{by}")
