"""Write the archive of `replog erase`, check it, and report the result and the remaining steps."""

from __future__ import annotations

import json
import os
import shlex
from pathlib import Path
from typing import Final

from replog.backup.erasure import ErasurePlan
from replog.backup.file_search import Unsearched, search_paths
from replog.backup.restore import RestoredLog
from replog.backup.rewriter import RestorePoint
from replog.backup.selection import Selection
from replog.backup.traces import Place, Trace
from replog.backup.verification import VerifiedDirectory
from replog.cli.backups.backup_location import is_bucket
from replog.cli.backups.backup_restore import create_log
from replog.cli.backups.directory_check import verify_directory
from replog.cli.backups.erasure_review import REMAINING_TEXT_ADVICE, print_traces
from replog.cli.backups.text_options import describe_exclusions
from replog.cli.output import ExitCode, OutputFormat, fail, print_note
from replog.node.startup.restore_target import RestoreTarget
from replog.storage.format.lines import SizeLimitError
from replog.text import describe_ids

_NEXT_STEPS: Final = """\
The text remains in {source} and in every other copy.
If that is an earlier backup or archive, do not restore the result. Keep it as the replacement: see
docs/operations/erase.md#earlier-backups-and-archives. Otherwise finish as that page describes:
1. Stop the nodes, and run `replog verify DATA_DIR` on each. If one has entries after {last_id},
   back those up and erase again, or they are lost. Move the data directories aside. Move the old
   backup aside too, or choose a new prefix in the bucket. Restore the archive on one node, and
   start all nodes:
   replog restore --from {archive} DATA_DIR --new-backup BACKUP --keep-cursors
   Omit --keep-cursors for an event store. Once all nodes are voters, restart the writers and
   consumers, and give mirrors a new stream.
2. The notary, if there is one, stops signing and logs the ids. Its operator confirms them:
   replog notary DIR --once --accept-erased
3. Check that the new backup is intact, and starts at the same entry as the old backup:
   replog verify BACKUP DATA_DIR
4. Only then delete the archive, the old backup and the old data directories. Any earlier backup or
   archive may have the only copy of its entries, so erase that one too. Check each machine:
   replog leftovers PATH... {search_options}
5. Delete the text from mirrors, exports, proofs and the databases of consumers.
Only if you start a node on the archive itself, in place of the restore: keep the archive, and
start a new backup. That node refuses stored cursors, and tells each reader where to continue."""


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


def print_result(
    old: VerifiedDirectory,
    new: RestoredLog,
    plan: ErasurePlan,
    target: str,
    output_format: OutputFormat,
) -> None:
    if output_format.is_json:
        fields = {
            "erased": plan.ids,
            "unsalted": plan.unsalted_ids,
            "log_id": new.log_id,
            "first_id": old.first_id,
            "last_id": new.head.last_id,
        }
        print(json.dumps(fields), flush=True)
    else:
        subject = "only the errors and process names of consumers"
        if plan.ids:
            subject = describe_ids(plan.ids)
        extent = f"entries {old.first_id} to {new.head.last_id}"
        print(f"erased {subject}; {target} holds {extent}", flush=True)
    if plan.unsalted_ids:
        print_note(
            f"warning: an early release stored {describe_ids(plan.unsalted_ids)} without a salt, "
            "so the hash that remains can confirm a guess of the message"
        )
    if old.first_id > 1:
        print_note(
            f"warning: entries 1 to {old.first_id - 1} are not in {old.path}, so an old backup may "
            "have their only copy. To keep them, run this command again with that backup as the "
            "source and another directory as the archive, before you delete the backup"
        )


def print_next_steps(source: str, target: str, new: RestoredLog, selection: Selection) -> None:
    options = [f"--contains={text}" for text in selection.text.texts]
    options += [f"--except={exception}" for exception in selection.text.exceptions]
    options += [f"--keep={entry_id}" for entry_id in sorted(selection.kept_ids)]
    steps = _NEXT_STEPS.format(
        source=source,
        archive=shlex.quote(target),
        last_id=new.head.last_id,
        search_options=shlex.join(options) if selection.text.texts else "--contains TEXT",
    )
    print_note(steps)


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
