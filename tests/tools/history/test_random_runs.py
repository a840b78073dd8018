"""Random histories of a correct log pass, and the checker detects mutations of them."""

from contextlib import suppress
from itertools import pairwise
from random import Random

import msgspec
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from replog.tools.history.checker import check_history
from replog.tools.history.findings import FindingKind
from replog.tools.history.parser import HistoryError
from replog.tools.history.records import AppendRecord, DiskRecord, ReadRecord
from tests.tools.history.builder import digest
from tests.tools.history.random_runs import RandomRun

seeds = st.integers(min_value=0, max_value=2**32)
steps = st.integers(min_value=1, max_value=200)


def kinds(lines):
    return {finding.kind for finding in check_history(map(msgspec.json.encode, lines)).findings}


@settings(max_examples=100, deadline=None)
@given(seeds, steps)
def test_history_of_a_correct_log_passes(seed, steps):
    run = RandomRun(Random(seed), steps)
    assert not kinds(run.lines)
    ends = [line for line in run.lines if isinstance(line, DiskRecord) and line.snapshot == "end"]
    with suppress(HistoryError):  # without a final snapshot, a hash may cover unknown entries
        assert not kinds([line for line in run.lines if line not in ends])
    for line in ends:
        line.last, line.sha256, line.messages = len(run.log), digest(run.log), None
    with suppress(HistoryError):
        assert not kinds(run.lines)


# Each mutation introduces a violation, or returns False if the run offers no place for one.


def end_disks(run):
    """Return the message lists of the final snapshot, for changing in place."""
    ends = (line for line in run.lines if isinstance(line, DiskRecord) and line.snapshot == "end")
    return [disk.messages for disk in ends if disk.messages is not None]


def acknowledged_appends(run):
    lines = (line for line in run.lines if isinstance(line, AppendRecord))
    return [line for line in lines if line.outcome in {"ok", "pending"}]


def lose_the_last(random, run):
    """Remove the last entry, which was acknowledged, from every disk in the final snapshot."""
    for messages in end_disks(run):
        messages.pop()
    return True


def store_one_twice(random, run):
    if not run.log:
        return False
    message = random.choice(run.log)
    for messages in end_disks(run):
        messages.append(message)
    return True


def store_a_phantom(random, run):
    for messages in end_disks(run):
        messages.append("never asked for")
    return True


def swap_two(random, run):
    acknowledged = {record.messages[0]: record for record in acknowledged_appends(run)}
    indexes = [
        index for index, (record, _) in enumerate(pairwise(run.log)) if record in acknowledged
    ]
    if not indexes:
        return False
    index = random.choice(indexes)
    for messages in end_disks(run):
        messages[index : index + 2] = reversed(messages[index : index + 2])
    return True


def report_a_wrong_id(random, run):
    if not (acknowledged := acknowledged_appends(run)):
        return False
    record = random.choice(acknowledged)
    assert record.first_id is not None
    record.first_id += random.choice((-1, 1)) if record.first_id > 1 else 1
    return True


def refuse_a_stored_append(random, run):
    if not (acknowledged := [record for record in acknowledged_appends(run) if record.key is None]):
        return False
    record = random.choice(acknowledged)
    record.outcome, record.first_id = "refused", None
    return True


def reads(run, at_least):
    lines = (line for line in run.lines if isinstance(line, ReadRecord))
    return [line for line in lines if line.messages and len(line.messages) >= at_least]


def leave_one_out(random, run):
    if not (candidates := reads(run, 2)):
        return False
    messages = random.choice(candidates).messages
    assert messages is not None
    del messages[random.randrange(len(messages) - 1)]
    return True


def read_a_phantom(random, run):
    if not (candidates := reads(run, 1)):
        return False
    messages = random.choice(candidates).messages
    assert messages is not None
    messages[random.randrange(len(messages))] = "never asked for"
    return True


def read_too_early(random, run):
    if not (candidates := reads(run, 1)):
        return False
    read = random.choice(candidates)
    read.invoked = read.returned = -1.0
    return True


def truncate_one_disk(random, run):
    if not run.log:
        return False
    random.choice(end_disks(run)).pop()
    return True


def read_stale_from_master(random, run):
    """Add a final read from the master that lacks an acknowledged entry."""
    if not (acknowledged := acknowledged_appends(run)):
        return False
    furthest = max((record.first_id or 0) + len(record.messages) - 1 for record in acknowledged)
    end = run.lines[-1]
    assert isinstance(end, DiskRecord)
    visible = run.log[: random.randrange(furthest)]
    run.lines.append(
        ReadRecord(9, end.at + 1, run.nodes[0], "ok", returned=end.at + 2, messages=visible)
    )
    return True


def empty_all_disks_once(random, run):
    acknowledged = acknowledged_appends(run)
    if not acknowledged:
        return False
    last = max(record.returned or 0.0 for record in acknowledged)
    run.lines += [DiskRecord(last + 0.0001, "planted", node, messages=[]) for node in run.nodes]
    return True


@pytest.mark.parametrize(
    ("mutation", "expected_kinds"),
    [
        (lose_the_last, {FindingKind.LOST, FindingKind.TORN}),
        (store_one_twice, {FindingKind.DUPLICATE}),
        (store_a_phantom, {FindingKind.PHANTOM}),
        (swap_two, {FindingKind.INCONSISTENT_ID, FindingKind.TORN}),
        (report_a_wrong_id, {FindingKind.INCONSISTENT_ID}),
        (refuse_a_stored_append, {FindingKind.PHANTOM}),
        (leave_one_out, {FindingKind.NOT_A_PREFIX}),
        (read_a_phantom, {FindingKind.PHANTOM}),
        (read_too_early, {FindingKind.PHANTOM}),
        (truncate_one_disk, {FindingKind.DIVERGED}),
        (read_stale_from_master, {FindingKind.STALE, FindingKind.WENT_BACKWARDS}),
        (empty_all_disks_once, {FindingKind.TOO_FEW_DISKS}),
    ],
    ids=lambda record: getattr(record, "__name__", ""),
)
@settings(max_examples=20, deadline=None)
@given(seeds, st.integers(min_value=30, max_value=100))
def test_checker_detects_each_mutation(mutation, expected_kinds, seed, steps):
    random = Random(seed)
    run = RandomRun(random, steps, is_plain=True)
    assume(mutation(random, run))
    assert kinds(run.lines) & expected_kinds
