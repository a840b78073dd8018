"""This release and 1.7.0 agree on which damage is a read error."""

import errno
import json
import subprocess
import sys

from replog.core.messages import Damage, DamageKind, LogReport
from replog.core.types import GENESIS
from replog.storage.segments import unreadable_range
from replog.transport.codec import Codec
from tests.support.cluster import clean_environment
from tests.support.previous_release import extract_previous_release

REASONS = {
    DamageKind.CORRUPT: "a bit flipped",
    DamageKind.READ_ERROR: unreadable_range(0, OSError(errno.EIO, "Input/output error")).reason,
    DamageKind.MISSING_SEGMENTS: "the segments were deleted",
}
REPORT = LogReport(
    GENESIS,
    0,
    tuple(Damage(GENESIS, None, "segment", 0, REASONS[kind], 0, kind) for kind in DamageKind),
)

DECODE_AND_ENCODE = """
import json, sys
from replog.transport.codec import Codec

report = Codec().decode(sys.stdin.buffer.read())
print(json.dumps([damage.is_read_error for damage in report.damage]))
print(Codec().encode(report).decode())
"""


def test_every_kind_and_reason_reaches_a_node_of_this_release():
    assert Codec().decode(Codec().encode(REPORT)) == REPORT


def test_read_errors_are_recognized_by_and_from_a_release_without_kinds():
    done = subprocess.run(
        [sys.executable, "-c", DECODE_AND_ENCODE],
        env=clean_environment({"PYTHONPATH": str(extract_previous_release("1.7.0"))}),
        input=Codec().encode(REPORT),
        stdout=subprocess.PIPE,
        check=True,
    )
    understood, frame = done.stdout.splitlines()
    expected = [damage.kind is DamageKind.READ_ERROR for damage in REPORT.damage]
    assert json.loads(understood) == expected
    assert b'"kind"' not in frame
    assert [damage.is_read_error for damage in Codec().decode(frame).damage] == expected
