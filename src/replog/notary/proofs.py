"""What an auditor gets: proofs of single entries, and extracts of the log that prove themselves.

NETWORK. The entries come from a node, their proofs from a notary's folder or its URL.
"""

from __future__ import annotations

import json
import os
from base64 import b64encode
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import chain
from posixpath import join
from typing import Final

import httpx2

from replog.notary import verify
from replog.notary.checkpoints import KEPT, Checkpoint
from replog.notary.merkle import MissingTileError, Read, Tree, read_file

ANSWER_WITHIN_S: Final = 30.0

HOURS_LOOKED_AT: Final = 48
"""For the first signature of an entry; then the newest checkpoint proves it."""


class ProofError(Exception):
    """There is no proof of that: not yet, or because it was never signed so."""


def folder_at(where: str) -> Read:
    """Return what reads the files of a notary, by its folder or its URL."""
    if not where.startswith(("http://", "https://")):
        return lambda path: read_file(where, path)

    def fetch(path: str) -> bytes | None:
        try:
            answer = httpx2.get(f"{where.rstrip('/')}/{path}", timeout=ANSWER_WITHIN_S)
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            raise ProofError(f"the notary at {where} does not answer: {error}") from error
        return answer.content if answer.is_success else None

    return fetch


def newest(read: Read) -> Checkpoint:
    """Return the last checkpoint. Raises: ProofError, BadNoteError."""
    data = read("checkpoint")
    if data is None:
        raise ProofError("no notary has signed anything there")
    return Checkpoint.parse(data)


def _earliest(read: Read, entry_id: int, time: str) -> Checkpoint:
    """Return the first kept checkpoint that has an entry, which says that it is of that time."""
    last, stored = newest(read), datetime.fromisoformat(time)
    if last.size < entry_id:
        raise ProofError(
            f"entry {entry_id} is not signed yet: the last one that is, is {last.size}"
        )
    for hours in range(HOURS_LOOKED_AT):
        at = stored + timedelta(hours=hours)
        if at > datetime.now(UTC):
            break
        kept = read(f"{KEPT}/{at:%Y-%m-%dT%H}")
        if kept is not None and (checkpoint := Checkpoint.parse(kept)).size >= entry_id:
            return checkpoint
    return last


def _proof(read: Read, leaf: bytes, entry_id: int, checkpoint: Checkpoint) -> str:
    """Return a c2sp.org/tlog-proof with the entry in its line `extra`. Raises: ProofError."""
    index, size = entry_id - 1, checkpoint.size
    try:
        hashes = Tree(read, size).inclusion(index)
    except MissingTileError as error:
        raise ProofError(f"the notary's folder is not whole: {error}") from error
    root, _ = verify.climb(verify.leaf_hash(leaf), index, size, hashes)
    if root != checkpoint.root:
        raise ProofError(f"entry {entry_id} is not the one that was signed")
    lines = "".join(f"{b64encode(one).decode()}\n" for one in hashes)
    extra = b64encode(leaf).decode()
    return f"c2sp.org/tlog-proof@v1\nextra {extra}\nindex {index}\n{lines}\n{checkpoint.note}"


def prove(read: Read, leaf: bytes) -> str:
    """Return the proof of an entry by the first signature that is kept. Raises: ProofError."""
    entry = json.loads(leaf)
    return _proof(read, leaf, entry["id"], _earliest(read, entry["id"], entry["time"]))


# --- extracts -----------------------------------------------------------------------------------


def export(read: Read, leaves: Iterable[bytes], folder: str, asked: str) -> tuple[int, int, int]:
    """Write an extract of the log into a new folder; return how many entries, the first, the last.

    Args:
        leaves: the entries to show, ascending; those between them are only hashed.
        asked: what was asked for, for the reader.

    Raises:
        ProofError: an entry is not the one that was signed, or there is none.
        FileExistsError: there is such a folder.
    """
    checkpoint = newest(read)
    tree = Tree(read, checkpoint.size)
    leaves = iter(leaves)
    first = last = next(leaves, b"")
    if not first:
        raise ProofError("there is no signed entry to show")
    os.makedirs(folder)
    count, done = 0, _id_of(first) - 1
    with (
        open(join(folder, "entries.jsonl"), "wb") as lines,
        open(join(folder, "entries.csv"), "w", encoding="utf-8-sig", newline="") as table,
    ):
        table.write(verify.HEADER)
        for last in chain([first], leaves):
            entry, leaf = json.loads(last), verify.leaf_hash(last)
            if tree.hash(entry["id"] - 1, entry["id"]) != leaf:
                raise ProofError(f"entry {entry['id']} is not the one that was signed")
            lines.writelines(_hidden(tree, done, entry["id"] - 1))
            lines.write(last + b"\n")
            table.write(verify.row(entry, leaf))
            count, done = count + 1, entry["id"]
    for name, leaf in (("first", first), ("last", last)):
        with open(join(folder, f"{name}.tlog-proof"), "w", encoding="utf-8") as file:
            file.write(_proof(read, leaf, _id_of(leaf), checkpoint))
    with open(verify.__file__, "rb") as file, open(join(folder, "verify.py"), "wb") as copy:
        copy.write(file.read())
    with open(join(folder, "README.txt"), "w", encoding="utf-8") as file:
        shown = {"first": _id_of(first), "last": _id_of(last), "count": count, "asked": asked}
        file.write(_README.format(origin=checkpoint.origin, **shown))
    return count, _id_of(first), _id_of(last)


def _id_of(leaf: bytes) -> int:
    return int(json.loads(leaf)["id"])


def _hidden(tree: Tree, start: int, stop: int) -> Iterator[bytes]:
    """Yield lines for the leaves `[start, stop)`: hashes of 1, 2, 4, 8 … together."""
    while start < stop:
        fits = 1 << (stop - start).bit_length() - 1
        count = min(start & -start or fits, fits)
        digits = tree.hash(start, start + count).hex()
        yield b'{"hidden":%d,"hash":"%b"}\n' % (count, digits.encode())
        start += count


_README: Final = """\
AN EXTRACT OF AN AUDIT LOG

{count} entries, from number {first} to number {last}: {asked}.

entries.csv      the entries, for a spreadsheet
entries.jsonl    the same entries, exactly as they were signed
verify.py        checks both; it needs Python 3.8 or newer, and nothing else
*.tlog-proof     the proofs (c2sp.org/tlog-proof)

WHO SIGNED IT

A notary reads the log from outside and signs every few seconds what it contains. The one of this
log is {origin}. Ask who keeps it: it should not be those who run the log.

HOW TO CHECK IT

    python3 verify.py KEY .

KEY is one line that begins with {origin}+. Get it from the notary's keeper, not
from whoever gave you this folder: a forger would give you his own key, too. The same is true of
verify.py: read it (120 lines), or take it from the page of the project.

It prints which entries it has checked, how many of these are only hashed, and the first and the
last one. Compare their times with the time that you asked for. An extract of all topics begins with
the last entry before that time and ends with the first one after it, or with the newest, so that
nothing can be left out at the ends; and none of its entries is only hashed.

WHAT IS PROVEN

- Every entry is what the notary signed, in its place.
- None between the first and the last is missing.
- They were there at the time that verify.py prints, by the notary's clock.

WHAT IS NOT PROVEN

- That an entry was true when it was written, or that everything was written that should have been.
- What happened to an entry before the notary first saw it, usually some seconds later.
- "time" is what the clock of the log said, "by" is the access token that the log noted.
- An extract of one topic shows that its entries are real. It may lack others of that topic.
"""
