"""Report the result of `replog erase`, and the remaining steps."""

from __future__ import annotations

import json
import shlex
from typing import Final

from replog.cli.backups.backup_restore import print_new_log
from replog.cli.output import OutputFormat
from replog.common.printing import print_note
from replog.common.text import describe_ids
from replog.tools.backup.erasure import ErasurePlan
from replog.tools.backup.restore import RestoredLog
from replog.tools.backup.selection import Selection
from replog.tools.backup.verification import VerifiedDirectory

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


def print_result(
    old: VerifiedDirectory,
    new: RestoredLog,
    plan: ErasurePlan,
    target: str,
    output_format: OutputFormat,
) -> None:
    print_new_log(old, new, target)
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
