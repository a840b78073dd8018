"""Write an export: a directory with entries and proofs that an auditor can verify offline.

The export is written under a temporary name and renamed when it is complete, so a failure
leaves nothing behind. Only a few entries are in memory at a time.
"""

from __future__ import annotations

import os
import secrets
import shutil
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.resources import files
from os.path import dirname, join
from typing import BinaryIO, Final

from replog.common.text import describe_ids, readable
from replog.core.errors import StorageError
from replog.storage.files import PosixFilesystem, replace_file
from replog.storage.format.entry_metadata import is_erased_leaf
from replog.tools.notary import verify
from replog.tools.notary.errors import NotSignedError, TamperingError
from replog.tools.notary.merkle import Tree
from replog.tools.notary.proofs import Prover


@dataclass(frozen=True, slots=True)
class Leaf:
    """An entry in the form that the notary signs."""

    id: int
    data: bytes


@dataclass(frozen=True, slots=True)
class ExportSummary:
    """The range and number of entries in an export.

    `omissions` has one sentence for each requested part that is not in the export.
    """

    count: int
    first_id: int
    last_id: int
    omissions: tuple[str, ...]


def write_export(
    prover: Prover,
    leaves: Iterable[Leaf],
    path: str,
    *,
    is_match: Callable[[Leaf], bool],
    request: str,
    omissions: Sequence[str],
    period: range,
    zone: str | None = None,
) -> ExportSummary:
    """Write an export of `leaves`, with their proofs, to the new directory `path`.

    Args:
        leaves: signed entries in ascending order. The entries between them appear as hashes, and
            so do erased ones.
        is_match: selects the leaves to disclose. The others are compared with the signed tree too,
            so that an entry cannot escape the export by being changed or erased.
        request: the period, topic and conditions that were requested, for the README.
        omissions: the requested parts that the caller could not supply.
        period: the ids that were stored in the period. The README names the entries outside it,
            which can only be the first and the last.
        zone: the time zone of the dates and clocks in `request`, for the README. None is UTC.

    Raises:
        TamperingError: an entry is not the one that was signed, or has a duplicate key.
        NotSignedError: there is no signed entry to export.
        NotaryFileError, StorageError: the notary's files cannot be read, or `path` written.
    """
    with _staging_directory(path) as directory:
        first = last = None
        count = 0
        unsigned = 0
        erased_ids = []
        with (
            _create_durable_file(join(directory, "entries.jsonl")) as lines,
            _create_durable_file(join(directory, "entries.csv")) as table,
        ):
            table.write(verify.CSV_HEADER)
            for leaf in leaves:
                is_signed = prover.is_signed(leaf.id, leaf.data)
                if is_erased_leaf(leaf.data):
                    erased_ids.append(leaf.id)
                    continue
                if not is_match(leaf):
                    continue
                if not is_signed:
                    unsigned += 1
                    continue
                if last is not None:
                    lines.writelines(_omitted_entry_lines(prover.tree, last.id, leaf.id - 1))
                lines.write(leaf.data + b"\n")
                try:
                    table.write(verify.csv_row(leaf.data, where=f"entry {leaf.id}"))
                except verify.MismatchError as error:
                    raise TamperingError(str(error)) from error
                first = first or leaf
                last = leaf
                count += 1
        if erased_ids:
            verb = "was" if len(erased_ids) == 1 else "were"
            omissions = [*omissions, f"{describe_ids(erased_ids)} {verb} erased"]
        if unsigned:
            reason = "they were trimmed before the notary read them, and restored later"
            omissions = [*omissions, f"{unsigned} of the entries were never signed: {reason}"]
        if first is None or last is None:
            empty_reason = f"there is no signed entry to export ({request})"
            raise NotSignedError("; ".join([empty_reason, *omissions]))
        summary = ExportSummary(count, first.id, last.id, tuple(omissions))
        # Prefer a cosigned checkpoint. Otherwise use the newest, which shows where the log ended.
        checkpoint = prover.newest
        if not checkpoint.is_cosigned:
            earliest = prover.earliest_checkpoint(last.id, last.data)
            checkpoint = earliest if earliest.is_cosigned else checkpoint
        prover.warn_unless_cosigned(last.id, checkpoint)
        readme = _render_readme(summary, request, zone, checkpoint.origin, period)
        for name, data in {
            "first.tlog-proof": prover.proof(first.id, first.data, checkpoint).encode(),
            "last.tlog-proof": prover.proof(last.id, last.data, checkpoint).encode(),
            "csv-version.txt": b"%d\n" % verify.CSV_VERSION,
            "verify.py": files("replog.tools.notary").joinpath("verify.py").read_bytes(),
            "README.txt": readme.encode(),
        }.items():
            replace_file(PosixFilesystem(), join(directory, name), data)
    return summary


@contextmanager
def _staging_directory(path: str) -> Iterator[str]:
    """Yield a new directory that becomes `path` on success, and is deleted on failure."""
    filesystem = PosixFilesystem()
    target = os.path.abspath(path)
    staging = join(dirname(target), f".replog-export-{secrets.token_hex(4)}")
    try:
        filesystem.make_directory(staging)
        yield staging
        filesystem.rename(staging, target)
        filesystem.make_directory(target)  # The directory exists; this fsyncs the rename.
    except OSError as error:
        raise StorageError(f"cannot write the export {path}: {error.strerror}") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)


@contextmanager
def _create_durable_file(path: str) -> Iterator[BinaryIO]:
    """Yield a new buffered file, and make its contents durable at the end."""
    file = PosixFilesystem().open(path, writable=True, create=True)
    try:
        with open(file.fileno(), "wb", closefd=False) as buffered:
            yield buffered
        file.sync()
    finally:
        file.close()


def _omitted_entry_lines(tree: Tree, start: int, stop: int) -> Iterator[bytes]:
    """Yield lines that replace the entries `[start, stop)` with the fewest subtree hashes."""
    while start < stop:
        count = min(start & -start, 1 << (stop - start).bit_length() - 1)
        digest = tree.hash(start, start + count).hex()
        yield b'{"hidden":%d,"hash":"%b"}\n' % (count, digest.encode())
        start += count


def _render_readme(
    summary: ExportSummary, request: str, zone: str | None, origin: str, period: range
) -> str:
    neighbours = "".join(
        _NEIGHBOUR.format(entry_id=entry_id)
        for entry_id in sorted({summary.first_id, summary.last_id})
        if entry_id not in period
    )
    warning = ""
    if summary.omissions:
        items = [
            textwrap.fill(f"- {text}.", 98, subsequent_indent="  ") for text in summary.omissions
        ]
        warning = "\nTHIS EXPORT IS INCOMPLETE\n\n" + "\n".join(items) + "\n"
    return _README.format(
        summary=summary,
        request=readable(request),
        zone=zone or "UTC",
        neighbours=neighbours,
        warning=warning,
        origin=origin,
    )


_NEIGHBOUR: Final = """\
Entry {entry_id} is outside the period, and only proves its limit. Omit it from counts and sums.
"""
_README: Final = """\
AUDIT LOG EXPORT

Requested: {request}
Entries:   {summary.count}, from number {summary.first_id} to number {summary.last_id}
{neighbours}
The period (--since and --until) and the column "time" mean the time of storage in the log. An event
may have happened much earlier, for example if it was imported. Its own time is in its message.
The period excludes its end, and a date means 00:00.
A date or a clock without a time zone, in the request or in a message, was read in {zone}.
{warning}
FILES

entries.csv      The entries, for a spreadsheet. Open a copy, because saving changes the file.
                 Text that a spreadsheet would run as a formula has an apostrophe before it.
                 A control character is written as an escape, such as \\u001b.
entries.jsonl    The same entries, exactly as they were signed.
*.tlog-proof     The signed proofs of the first and the last entry (c2sp.org/tlog-proof).
csv-version.txt  The format version of entries.csv.
verify.py        Checks all of the above. It needs only Python 3.8 or later.

WHO SIGNED IT

A notary is a program that reads the log from outside and signs its contents every few seconds.
This log's notary is {origin}. Ask who operates it: that should not be the people who
operate the log.

HOW TO VERIFY IT

    python3 verify.py KEY .

KEY is one line that starts with {origin}+. Get it from the notary's operator, not from
the sender of this directory, because a forger would send a key of their own. For the same
reason, read verify.py or get it from the replog project. To require the signature of
a witness as well, add the witness's key at the end of the command.

    OK            The entries are the ones that were signed.
    WRONG         The named file does not match the signature.
    NOT CHECKED   The check could not be made, for the reason given. Nothing is proved either way.

HOW TO TELL WHETHER IT IS COMPLETE

OK alone does not mean that you have every entry that you asked for. If you need that, ask for an
export of all topics without conditions, and check two things in the program's output:

1. It says that the export is complete between its first and its last entry. Otherwise, some entries
   appear only as hashes. In an export of all topics, only erased entries should do so. This README
   lists them. Have the notary's operator confirm the list, and check that entries.csv skips no
   other id.
2. The first entry is number 1, or was stored before your period. The last entry was stored after
   your period, or the log ended with it. In that case, the export covers the period only up to the
   time of the signature, and only if the notary had read the whole log by then. Have its operator
   confirm that.

These checks cover what was STORED in your period. An event of that period can be stored later, for
example by an import. To have all such events, ask for an export of the whole log.

WHAT IS PROVED

- Every entry is the one that the notary signed at that position.
- No entry was added. Each one between the first and the last is either shown or counted as a hash.
- The entries existed at the time of the signature, by the notary's clock.

WHAT IS NOT PROVED

- What is hidden behind a hash. The sender can replace any entry by its hash, including one of the
  customer, topic or period that you asked for.
- Anything before the first entry or after the last one.
- That an entry was true, or that everything was logged that should have been.
- That an entry was unchanged before the notary first read it, usually a few seconds later.
- "time" comes from the log's clock, and "by" is the name of the access token that the log recorded.
- The topic, time and author of an erased entry.
- This README is not signed.
"""
