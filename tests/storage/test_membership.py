"""Membership records in the log: their encoding, their validation, and finding the latest."""

import subprocess
import sys
from random import Random

import pytest

from replog.core.errors import FormatError
from replog.core.membership import Member, Members
from replog.core.messages import Batches
from replog.core.types import EntryId, Epoch, NodeId
from replog.storage.format.batches import BadBatch, encode_batch
from replog.storage.format.lines import format_time, header_line, parse_header
from replog.storage.format.trailers import TrailerFields, parse_trailer
from replog.storage.repair.repairer import Repairer
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import (
    LOG_ID,
    NOTHING,
    SEGMENTS,
    TIME_MS,
    Original,
    append,
    append_durably,
    changed,
    disk_with,
    everything,
    list_of_nodes,
    new_log,
    open_log,
    stream,
)
from tests.support import format1
from tests.support.cluster import clean_environment
from tests.support.receiver import AFTER, batch, opening, refused, verify

# --- encoding -----------------------------------------------------------------------------

WRITTEN = (
    '"must":{"members":{"number":3,"nodes":['
    '{"node_id":"a","url":"http://a:8000","peer_url":"http://10.0.0.1:8000","vote":true},'
    '{"node_id":"é\\"","url":"http://b:8000","peer_url":"http://b:8000","vote":false}]}}'
)
LIST = Members(
    3,
    (
        Member(NodeId("a"), "http://a:8000", "http://10.0.0.1:8000", has_vote=True),
        Member(NodeId('é"'), "http://b:8000", "http://b:8000", has_vote=False),
    ),
)


def empty(rest="", *, epoch=5):
    """Return an empty batch that follows `AFTER`, whose epoch is 5."""
    return batch(b"", last=9, epoch=epoch, rest=rest)


def numbered(number, nodes="[]"):
    return f',"must":{{"members":{{"number":{number},"nodes":{nodes}}}}}'


def test_membership_has_the_same_encoding_in_trailers_and_headers():
    made = encode_batch(
        after=AFTER,
        messages=(),
        epoch=Epoch(5),
        committed_id=NOTHING,
        time_ms=1,
        fields=TrailerFields(members=LIST),
    )
    line = made.payload.decode()
    assert f'Z",{WRITTEN},"prev":"' in line
    assert parse_trailer(made.payload).members == LIST
    header = header_line(LOG_ID, EntryId(10), AFTER.hash, LIST)
    assert header == format1.header(first=10, prev=AFTER.hash, rest=f",{WRITTEN}")
    assert parse_header(header).members == LIST


@pytest.mark.parametrize("more", ["", ',"x":{"must":1}'])
def test_empty_batch_may_change_the_membership_in_any_epoch(more):
    for epoch in (5, 6):
        run = verify(empty(f"{more},{WRITTEN}{more.replace('x', 'y')}", epoch=epoch), strict=True)
        assert (run.stop.members, run.stop.head.last_id, run.stop.head.epoch) == (LIST, 9, epoch)


@pytest.mark.parametrize(
    "must",
    [
        '{"members":{"number":1,"nodes":[]},"cipher":1}',
        '{"members":{"number":1,"nodes":[],"weight":2}}',
        '{"members":{"number":1,"nodes":[{"node_id":"a"}]}}',
        '{"members":{"nodes":[],"number":1}}',
        '{"members":{"number": 1,"nodes":[]}}',
        '{"members":{"number":"1","nodes":[]}}',
        '{"members":null}',
    ],
)
def test_non_canonical_membership_raises_format_error(must):
    with pytest.raises(FormatError, match="use a newer version"):
        verify(empty(f',"must":{must}'))
    header = format1.header(first=10, prev=AFTER.hash, rest=f',"must":{must}')
    with pytest.raises(FormatError, match="use a newer version"):
        verify(opening(header), starts_segment=True)


# --- validation ---------------------------------------------------------------------------


def test_membership_numbers_must_increase():
    first = format1.batch(b"", first=10, last=9, epoch=5, prev=AFTER.hash, rest=numbered(2))
    for number in (2, 1):
        second = format1.batch(
            b"", first=10, last=9, epoch=6, prev=first.hash, rest=numbered(number)
        )
        with pytest.raises(BadBatch, match=f"number {number} is not above the previous number 2"):
            verify(first.payload + second.payload)
    refused(empty(numbered(0)), "number 0 is not above the previous number 0")


def test_membership_batch_has_no_entries_and_no_seal():
    refused(batch(rest=numbered(1)), "the batch has both entries and a membership change")
    refused(empty(f'{numbered(1)},"seal":true'), "the batch has no entries")


@pytest.mark.parametrize("rest", ["", numbered(1), numbered(3)])
def test_header_must_repeat_the_latest_membership(rest):
    log = open_log(SimFilesystem(Random(0)), segment_bytes_max=1)
    append(log, members=list_of_nodes(1))
    append(log, members=Members(2, ()))
    sealing = append(log, "a")
    append(log, "b")
    *known, last = stream(log, size_max=1)
    assert known[-1].head == sealing
    assert numbered(2).encode() in last.payload

    header = format1.header(first=2, prev=sealing.hash, rest=rest)
    time = format_time(TIME_MS).decode()
    lines = header + format1.entries(2, "b")
    made = format1.batch(lines, first=2, last=2, prev=sealing.hash, time=time)
    wrong = Batches(Epoch(1), sealing, last.head, NOTHING, made.payload)
    copy = open_log(SimFilesystem(Random(0)))
    copy.append_batches(known)
    with pytest.raises(BadBatch, match="does not repeat the latest membership"):
        copy.append_batches((wrong,))
    assert copy.head == sealing


# --- the latest membership ----------------------------------------------------------------

ONE, TWO, THREE = (list_of_nodes(number) for number in (1, 2, 3))


def log_with_three_memberships():
    """Return a log in which each of three memberships is followed by several segments."""
    disk, log = new_log()
    assert log.members is None
    for number, members in enumerate((ONE, TWO, THREE), 1):
        assert append_durably(log, epoch=number, members=members) == log.head
        assert log.members == members
        for text in "abcd":
            append_durably(log, text * 300, epoch=number)
    return disk, log


def test_latest_membership_is_known_after_open():
    disk, log = log_with_three_memberships()
    log.close()
    files = everything(disk)
    names = sorted(path for path in files if path.startswith(SEGMENTS))
    header, _, rest = files[names[-1]].partition(b"\n")
    assert b'"members"' in header
    assert b'"members"' not in rest
    assert open_log(disk_with(files)).members == THREE
    only_the_last = {path: files[path] for path in files if path not in names[:-1]}
    assert open_log(disk_with(only_the_last)).members == THREE


def test_latest_membership_is_found_when_the_whole_last_file_is_torn():
    """A quick check of the previous file would miss the membership in its middle."""
    disk, log = new_log()
    append_durably(log, "a" * 300)
    append_durably(log, members=ONE)
    append_durably(log, "b" * 900)
    names = sorted(path for path in everything(disk) if path.startswith(SEGMENTS))
    append(log, "c")
    files = everything(disk)
    (new,) = {path for path in files if path.startswith(SEGMENTS)}.difference(names)
    for torn in (b"", files[new][:40], files[new][:-1]):
        again = open_log(disk_with(changed(files, new, torn)))
        assert (again.members, again.damage, again.head.last_id) == (ONE, (), 2)


def test_repair_restores_a_damaged_membership():
    disk, log = log_with_three_memberships()
    log.close()
    original = Original(everything(disk))
    lost = next(each for each in original.batches if b'"number":3' in original.content(each))
    content = original.files[lost.path]
    corrupt = changed(original.files, lost.path, content.replace(b'"number":3', b'"number":4'))
    assert open_log(disk_with(corrupt)).members == THREE, "the next header repeats it"
    until_there = {
        path: corrupt[path] for path in corrupt if path <= lost.path or "seg" not in path
    }
    again = open_log(disk_with(until_there))
    assert (again.members, again.head) == (TWO, lost.before)
    while again.damage:
        Repairer(again).repair(again.damage[0], original.payload(again.damage[0].before, None))
    assert (again.members, again.head) == (THREE, log.head)


def log_with_memberships(voters):
    """Return a log with one membership for each word, whose letters name the voters."""
    disk, log = new_log()
    for number, names in enumerate(voters.split(), 1):
        append_durably(log, members=list_of_nodes(number, *names))
    return disk, log


@pytest.mark.parametrize(
    ("voters", "change_number"),
    [("", 0), ("abc", 1), ("abc abc abc", 1), ("abc abc ab ab", 3), ("abc abcd abc abc", 3)],
)
def test_latest_change_of_the_members_is_known_after_appending_copying_and_opening(
    voters, change_number
):
    disk, log = log_with_memberships(voters)
    assert log.member_change_number == change_number
    for size_max in (1, 100_000) if voters else ():
        _, copy = new_log()
        copy.append_batches(stream(log, size_max=size_max))
        assert copy.member_change_number == change_number
    log.close()
    assert open_log(disk_with(everything(disk))).member_change_number == change_number


def test_truncation_returns_to_the_earlier_change_of_the_members():
    _, log = log_with_memberships("abc abc")
    head = log.head
    append_durably(log, members=list_of_nodes(3, "a", "b"))
    log.truncate(head)
    assert log.member_change_number == 1


def test_header_of_the_last_segment_counts_as_a_change_only_after_opening():
    disk, log = log_with_memberships("abc abc")
    for text in "abcd":
        append_durably(log, text * 300)
    append_durably(log, members=list_of_nodes(3, *"abc"))
    assert log.member_change_number == 1
    log.close()
    assert open_log(disk_with(everything(disk))).member_change_number == 2


def test_membership_after_a_skipped_number_counts_as_a_change():
    _, log = log_with_memberships("abc")
    append_durably(log, members=list_of_nodes(4, *"abc"))
    assert log.member_change_number == 4


FIRST_READERS = """
import os, sys, threading
from replog.storage.format.lines import parse_header

header = sys.stdin.buffer.read()
sys.setswitchinterval(1e-6)

def read():
    together.wait()
    parse_header(header)

for _ in range(40):
    if (pid := os.fork()) == 0:
        together = threading.Barrier(8)
        threads = [threading.Thread(target=read) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0, "a process crashed"
"""


@pytest.mark.slow
def test_threads_can_parse_the_first_membership_concurrently():
    """msgspec can crash if two threads use a type for the first time at once."""
    header = header_line(LOG_ID, EntryId(10), AFTER.hash, LIST)
    command = [sys.executable, "-c", FIRST_READERS]
    subprocess.run(command, input=header, check=True, env=clean_environment())
