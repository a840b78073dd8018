"""Random histories of a correct log pass, and the checker detects mutations of them."""

from contextlib import suppress
from itertools import pairwise
from random import Random

import msgspec
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from replog.history.checker import check_history
from replog.history.findings import FindingKind
from replog.history.parser import HistoryError
from replog.history.records import AppendRecord, DiskRecord, ReadRecord
from tests.history.made import digest
from tests.history.random_runs import RandomRun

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


def answered(run):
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
    told = {one.messages[0]: one for one in answered(run)}
    places = [place for place, (one, _) in enumerate(pairwise(run.log)) if one in told]
    if not places:
        return False
    place = random.choice(places)
    for messages in end_disks(run):
        messages[place : place + 2] = reversed(messages[place : place + 2])
    return True


def report_a_wrong_id(random, run):
    if not (told := answered(run)):
        return False
    one = random.choice(told)
    assert one.first_id is not None
    one.first_id += random.choice((-1, 1)) if one.first_id > 1 else 1
    return True


def refuse_what_was_stored(random, run):
    if not (told := [one for one in answered(run) if one.key is None]):
        return False
    one = random.choice(told)
    one.outcome, one.first_id = "refused", None
    return True


def reads(run, at_least):
    lines = (line for line in run.lines if isinstance(line, ReadRecord))
    return [line for line in lines if line.messages and len(line.messages) >= at_least]


def leave_one_out(random, run):
    if not (found := reads(run, 2)):
        return False
    messages = random.choice(found).messages
    assert messages is not None
    del messages[random.randrange(len(messages) - 1)]
    return True


def show_a_phantom(random, run):
    if not (found := reads(run, 1)):
        return False
    messages = random.choice(found).messages
    assert messages is not None
    messages[random.randrange(len(messages))] = "never asked for"
    return True


def show_too_early(random, run):
    if not (found := reads(run, 1)):
        return False
    read = random.choice(found)
    read.invoked = read.returned = -1.0
    return True


def cut_one_disk(random, run):
    if not run.log:
        return False
    random.choice(end_disks(run)).pop()
    return True


def read_stale_from_master(random, run):
    """Add a final read from the master that lacks an acknowledged entry."""
    if not (told := answered(run)):
        return False
    furthest = max((one.first_id or 0) + len(one.messages) - 1 for one in told)
    end = run.lines[-1]
    assert isinstance(end, DiskRecord)
    shown = run.log[: random.randrange(furthest)]
    run.lines.append(
        ReadRecord(9, end.at + 1, run.nodes[0], "ok", returned=end.at + 2, messages=shown)
    )
    return True


def empty_all_disks_once(random, run):
    told = answered(run)
    if not told:
        return False
    last = max(one.returned or 0.0 for one in told)
    run.lines += [DiskRecord(last + 0.0001, "planted", node, messages=[]) for node in run.nodes]
    return True


@pytest.mark.parametrize(
    ("mutation", "among"),
    [
        (lose_the_last, {FindingKind.LOST, FindingKind.TORN}),
        (store_one_twice, {FindingKind.DUPLICATE}),
        (store_a_phantom, {FindingKind.PHANTOM}),
        (swap_two, {FindingKind.INCONSISTENT_ID, FindingKind.TORN}),
        (report_a_wrong_id, {FindingKind.INCONSISTENT_ID}),
        (refuse_what_was_stored, {FindingKind.PHANTOM}),
        (leave_one_out, {FindingKind.NOT_A_PREFIX}),
        (show_a_phantom, {FindingKind.PHANTOM}),
        (show_too_early, {FindingKind.PHANTOM}),
        (cut_one_disk, {FindingKind.DIVERGED}),
        (read_stale_from_master, {FindingKind.STALE, FindingKind.WENT_BACKWARDS}),
        (empty_all_disks_once, {FindingKind.TOO_FEW_DISKS}),
    ],
    ids=lambda one: getattr(one, "__name__", ""),
)
@settings(max_examples=20, deadline=None)
@given(seeds, st.integers(min_value=30, max_value=100))
def test_checker_detects_each_mutation(mutation, among, seed, steps):
    random = Random(seed)
    run = RandomRun(random, steps, is_plain=True)
    assume(mutation(random, run))
    assert kinds(run.lines) & among
