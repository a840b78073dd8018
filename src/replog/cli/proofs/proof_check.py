"""What `replog verify --key` reports about proofs and exports.

The checks are those of `notary/verify.py`, so both verifiers give the same verdict.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence

from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.text import printable
from replog.tools.notary import verify

_EXPORT_FILES = ("first.tlog-proof", "last.tlog-proof", "entries.jsonl", "entries.csv")


def is_proof_or_export(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return b"c2sp.org/tlog-proof@" in file.read(64)
    except OSError:
        return any(os.path.exists(os.path.join(path, name)) for name in _EXPORT_FILES)


def verify_proofs_and_exports(paths: Sequence[str], key: str, witnesses: Sequence[str]) -> ExitCode:
    """Verify each proof or export, print the results, and return the exit code.

    A signature mismatch takes precedence over a path that could not be checked.
    """
    for option, value in (("--key", key), *(("--witness", witness) for witness in witnesses)):
        if not verify.KEY_REGEX.search(value):
            fail(f"{option} is not a complete verifier key: nothing was checked", ExitCode.USAGE)
    code = ExitCode.OK
    for path in paths:
        try:
            lines = _verify_and_summarize(path, key, witnesses)
        except verify.MismatchError as error:
            print_note(printable(f"replog: the data does not match the signature: {error}"))
            code = ExitCode.VERIFICATION_FAILED
        except (ValueError, OSError) as error:
            cause = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else error
            print_note(printable(f"replog: the data could not be checked: {cause}"))
            code = code or ExitCode.ENVIRONMENT
        else:
            print("\n".join(map(printable, lines)))
    return code


def _verify_and_summarize(path: str, key: str, witnesses: Sequence[str]) -> list[str]:
    if os.path.isdir(path):
        return f"{path}: {verify.check_export(path, key, *witnesses)}".split("\n")
    proven = verify.check_proof(path, key, *witnesses)
    entry = json.loads(proven.text)
    topic = f", topic {entry['topic']}" if "topic" in entry else ""
    by = f", by {entry['by']}" if "by" in entry else ""
    stored_at = entry["time"][:19].replace("T", " ")
    signed = (
        f"entry {proven.position + 1:,} of {proven.tree_size:,}, "
        f"signed by {verify.parse_key(key).name} at {proven.signed_at}"
    )
    return [f"{signed}: {entry['message']}, {stored_at} UTC{topic}{by}"]
