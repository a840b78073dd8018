"""Writes the archive of an erasure, verifies it, and searches it for the erased text."""

from __future__ import annotations

import os
from pathlib import Path

from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.node.startup.restore_target import RestoreTarget
from replog.storage.format.lines import SizeLimitError
from replog.tools.backup.erasure import ErasurePlan
from replog.tools.backup.erasure_confirmation import (
    REMAINING_TEXT_ADVICE,
    describe_exclusions,
    print_traces,
)
from replog.tools.backup.file_search import Unsearched, search_paths
from replog.tools.backup.location import is_bucket
from replog.tools.backup.new_log import create_log
from replog.tools.backup.restore import RestoredLog
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.selection import Selection
from replog.tools.backup.source_check import (
    verify_directory,
)
from replog.tools.backup.traces import Place, Trace
from replog.tools.backup.verification import VerifiedDirectory


def check_locations(source: str, target: str) -> None:
    """Require a source, and a separate target in which no old text can remain."""
    if not is_bucket(source) and not os.path.isdir(source):
        fail(f"{source} is not a directory", ExitCode.ENVIRONMENT)
    if Path(os.path.realpath(target)).is_relative_to(os.path.realpath(source)):
        fail(f"choose a new directory outside {source}, which is never changed", ExitCode.USAGE)
    if _contents(target):
        fail(
            f"{target} is not empty. Choose another directory, or delete this one if an "
            "interrupted run left it",
            ExitCode.ENVIRONMENT,
        )


def _contents(directory: str) -> list[Path]:
    """Return what a directory holds beyond what a new filesystem does."""
    try:
        return [path for path in Path(directory).iterdir() if path.name != "lost+found"]
    except FileNotFoundError:
        return []
    except OSError as error:
        fail(f"{directory} cannot be used: {error.strerror}", ExitCode.ENVIRONMENT)


def write_archive(old: VerifiedDirectory, target: RestoreTarget, plan: ErasurePlan) -> RestoredLog:
    """Copy the log without the planned entries, and verify the copy."""
    try:
        new = create_log(old, target, RestorePoint(), plan)
    except SizeLimitError:
        fail(
            "nothing was erased, because a batch would exceed the size limit with the hashes and "
            "salts that an erasure adds. Only a trim can remove that batch's entries",
            ExitCode.ENVIRONMENT,
        )
    stored = verify_directory(target.directory)
    if stored.damage or (stored.first_id, stored.entries) != (old.first_id, old.entries):
        target.mark_as_unfinished()
        text = f"{target.directory} fails verification. Delete it, and check its disk"
        fail(text, ExitCode.VERIFICATION_FAILED)
    return new


def require_text_gone(target: str, selection: Selection) -> None:
    """Fail if any file of the archive has the text, other than in a kept entry or an exception."""
    # Only root can read lost+found, and the search refuses a path without files.
    paths = [str(path) for path in _contents(target) if path.is_file() or any(path.iterdir())]
    traces: dict[Trace, None] = {}
    for result in search_paths(selection.text, paths, selection.kept_ids):
        if isinstance(result, Unsearched):
            fail(f"the text may remain, because {result.describe()}", ExitCode.ENVIRONMENT)
        traces |= dict.fromkeys(result.traces)
    if not traces:
        exclusions = describe_exclusions(selection.text, selection.kept_ids)
        print_note(f"{target} is verified, and lacks the text{exclusions}")
        return
    # The topic index repeats the topics, as other data.
    named_traces = [trace for trace in traces if trace.place is not Place.OTHER]
    print_traces(named_traces or traces)
    fail(
        f"{target} is usable, but has the text in the places above. {REMAINING_TEXT_ADVICE}. "
        f"Delete {target} before you repeat the command",
        ExitCode.VERIFICATION_FAILED,
    )
