"""The `marks` and `node.json` files survive torn writes and detect corruption."""

import errno
import json
import os
from hashlib import sha256

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from replog.core.errors import FormatError, OutOfSpaceError, StorageError
from replog.core.types import EntryId, Epoch, Head, LogId, NodeId, Position
from replog.storage import node_state as module
from replog.storage.files import PosixFile, PosixFilesystem
from replog.storage.node_state import (
    BLOCK_BYTES,
    MARKS_FILE_BYTES,
    NO_MARK,
    DurableMark,
    MarksFile,
    StoredNodeState,
    TrimPoint,
    load_node_state,
    store_node_state,
)
from tests.support.sampling import sample

DISK = PosixFilesystem()


# --- marks --------------------------------------------------------------------------------


def mark(number):
    head = Head(Epoch(number), EntryId(10 * number), bytes([number]) * 32)
    return DurableMark(head, EntryId(1), 1000 * number)


def known(path):
    """Return the durable mark and the commit mark that a restart would read."""
    marks = MarksFile.open(DISK, str(path))
    marks.close()
    return marks.durable, marks.commit_mark


@pytest.fixture
def path(tmp_path):
    return tmp_path / "marks"


@pytest.fixture
def marks(path):
    marks = MarksFile.create(DISK, str(path))
    yield marks
    marks.close()


def test_latest_marks_are_read_back_after_reopening(path, marks):
    assert known(path) == (NO_MARK, 0)
    assert path.stat().st_size == MARKS_FILE_BYTES
    assert [p.name for p in path.parent.iterdir()] == ["marks"]
    for note, number in enumerate((1, 2, 3, 9, 2)):  # the newest mark wins, not the highest
        marks.store_commit_mark(EntryId(note))
        marks.store_durable_mark(mark(number))
        assert known(path) == (marks.durable, marks.commit_mark) == (mark(number), note)
    marks.close()
    for number in range(5, 8):  # the sequence continues after reopening
        again = MarksFile.open(DISK, str(path))
        again.store_durable_mark(mark(number))
        again.store_commit_mark(EntryId(number))
        again.close()
        assert known(path) == (mark(number), number)


@pytest.mark.parametrize("rounds", [1, 2])
def test_write_torn_at_any_byte_leaves_the_previous_mark(path, marks, rounds):
    """The first round overwrites the first slot, and the second round the other."""
    for number in range(1, rounds + 1):
        marks.store_durable_mark(mark(number))
        marks.store_commit_mark(EntryId(number))
    for note in (
        lambda: marks.store_durable_mark(mark(9)),
        lambda: marks.store_commit_mark(EntryId(9)),
    ):
        before, was = path.read_bytes(), known(path)
        note()
        after, is_now = path.read_bytes(), known(path)
        differing = [i for i in range(len(before)) if before[i] != after[i]]
        for count in sample(range(differing[0], differing[-1] + 2), 40):
            torn = after[:count] + before[count:]
            path.write_bytes(torn)
            assert known(path) == (is_now if torn == after else was), count
        path.write_bytes(after)


def test_only_intact_slot_is_never_overwritten(path):
    for corrupt in module._DURABLE_MARK_BLOCKS:
        marks = MarksFile.create(DISK, str(path))
        marks.store_durable_mark(mark(1))
        marks.store_durable_mark(mark(2))
        marks.close()
        data = bytearray(path.read_bytes())
        data[corrupt * BLOCK_BYTES + 30] ^= 1
        path.write_bytes(data)
        marks = MarksFile.open(DISK, str(path))
        survivor = marks.durable
        assert survivor in (mark(1), mark(2))
        marks.store_durable_mark(mark(3))
        marks.close()
        torn = corrupt * BLOCK_BYTES + 100
        path.write_bytes(path.read_bytes()[:torn] + data[torn:])
        assert known(path)[0] == survivor


def test_commit_mark_writes_only_its_own_blocks_and_does_not_sync(path, marks, monkeypatch):
    """A disk can tear a whole block, so the two marks must never share one."""
    syncs = []
    monkeypatch.setattr(PosixFile, "sync", lambda self: syncs.append(path.read_bytes()))
    marks.store_commit_mark(EntryId(7))
    assert syncs == []
    marks.store_durable_mark(mark(1))
    marks.store_durable_mark(mark(2))
    before = path.read_bytes()
    assert syncs[-1] == before
    for number in (8, 9):
        marks.store_commit_mark(EntryId(number))
    after = path.read_bytes()
    assert len(after) == len(before) == 4 * BLOCK_BYTES
    assert after[: 2 * BLOCK_BYTES] == before[: 2 * BLOCK_BYTES]
    assert BLOCK_BYTES % 4096 == 0
    path.write_bytes(after[: 2 * BLOCK_BYTES] + bytes(2 * BLOCK_BYTES))
    assert known(path) == (mark(2), 7), "the durable mark includes the previous commit mark"


def test_flipped_bit_in_a_slot_is_detected(path, marks):
    marks.store_durable_mark(mark(1))  # the first slot
    marks.store_commit_mark(EntryId(5))
    data = path.read_bytes()
    for block, used, left in ((0, 260, (NO_MARK, 5)), (2, 70, (mark(1), 0))):
        for bit in [*sample(range(8 * used), 120), 8 * BLOCK_BYTES - 9, 8 * BLOCK_BYTES - 1]:
            corrupt = bytearray(data)
            corrupt[block * BLOCK_BYTES + bit // 8] ^= 1 << bit % 8
            path.write_bytes(corrupt)
            assert known(path) == left, bit


def test_shortened_marks_file_keeps_its_complete_slots(path, marks):
    marks.store_durable_mark(mark(1))
    path.write_bytes(path.read_bytes()[:BLOCK_BYTES])
    assert known(path) == (mark(1), 0)
    for size in (0, 1, 100, BLOCK_BYTES, MARKS_FILE_BYTES):
        path.write_bytes(bytes(size))
        assert known(path) == (None, 0)


def test_repeated_disk_full_errors_leave_the_last_good_mark(path, marks, monkeypatch):
    marks.store_durable_mark(mark(1))
    marks.store_commit_mark(EntryId(5))
    write_at = PosixFile.write_at

    def half(self, offset, data):
        write_at(self, offset, data[:30])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(PosixFile, "write_at", half)
        for number in (2, 3, 4):
            with pytest.raises(OSError, match="space"):
                marks.store_durable_mark(mark(number))
            with pytest.raises(OSError, match="space"):
                marks.store_commit_mark(EntryId(10 * number))
    assert known(path) == (mark(1), 5)
    marks.store_durable_mark(mark(5))
    assert known(path)[0] == mark(5)


# --- node.json ----------------------------------------------------------------------------

STATE = StoredNodeState(
    log_id=LogId("0190-log"),
    node_id=NodeId("0190-node"),
    role="master",
    epoch=Epoch(7),
    epoch_owner=NodeId("0190-node"),
    members=("http://127.0.0.1:8000", "http://127.0.0.1:8001"),
)


@pytest.fixture
def json_path(tmp_path):
    return tmp_path / "node.json"


def load(path):
    return load_node_state(DISK, str(path))


def test_node_state_round_trips(json_path):
    assert load(json_path) is None
    for given_ in (
        {},
        {"accepted_loss": Position(Epoch(1003), EntryId(42))},
        {"applied_flags": ("take-over", "accept-loss")},
    ):
        state = StoredNodeState(node_id=NodeId("a"), **given_)
        store_node_state(DISK, str(json_path), state)
        assert load(json_path) == state


def test_node_state_is_plain_json_that_older_versions_can_read(json_path):
    store_node_state(DISK, str(json_path), STATE)
    text = json_path.read_text()
    assert text.startswith(
        '{\n  "format": 1,\n  "log_id": "0190-log",\n  "node_id": "0190-node",\n'
        '  "role": "master",\n  "epoch": 7,\n  "epoch_owner": "0190-node",\n'
    )
    assert list(json.loads(text))[-2:] == ["is_loss_unsettled", "check"], "only fields that are set"
    json_path.write_text('{"format": 2, "something": "else"}')
    with pytest.raises(FormatError, match=r"node\.json is written in format 2.*newer version"):
        load(json_path)


def test_node_state_keeps_the_keys_that_older_versions_wrote(json_path):
    state = StoredNodeState(
        node_id=NodeId("a"),
        accepted_loss=Position(Epoch(3), EntryId(42)),
        applied_flags=("take-over",),
        member_change_number=5,
        trim_point=TrimPoint(EntryId(7), Epoch(2), "ab"),
    )
    store_node_state(DISK, str(json_path), state)
    stored_keys = list(json.loads(json_path.read_text()))
    assert stored_keys[-5:] == ["accepted", "spent", "list_number", "beginning", "check"]
    assert load(json_path) == state


def write_with_checksum(path, fields):
    """Write the file as docs/internals/storage-format.md describes it."""
    check = sha256(json.dumps(fields, separators=(",", ":")).encode()).hexdigest()
    path.write_text(json.dumps({**fields, "check": check}, indent=2) + "\n")


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "last"])
def test_fields_of_a_later_release_survive_a_rewrite(json_path, is_first):
    later = {
        "lease": {"holder": "b", "ids": [1, 2**70], "share": 0.25, "until": None},
        "is_paused": False,
        "trim_point": "the name of an attribute",
        "unknown_fields": 7,
    }
    store_node_state(DISK, str(json_path), STATE)
    known = json.loads(json_path.read_text())
    del known["check"]
    write_with_checksum(json_path, later | known if is_first else known | later)

    state = load(json_path)
    assert replace(state, unknown_fields={}) == STATE
    store_node_state(DISK, str(json_path), replace(state, epoch=Epoch(8)))

    expected = json_path.with_name("expected.json")
    write_with_checksum(expected, known | {"epoch": 8} | later)
    assert json_path.read_text() == expected.read_text()


def test_unknown_field_that_the_checksum_does_not_cover_is_rejected(json_path):
    store_node_state(DISK, str(json_path), STATE)
    json_path.write_text(json_path.read_text().replace('  "check"', '  "later": 1,\n  "check"'))
    with pytest.raises(StorageError, match="checksum"):
        load(json_path)


def test_altered_or_shortened_node_state_is_rejected(json_path):
    """With a lowered epoch, this node would follow a deposed master."""
    store_node_state(DISK, str(json_path), STATE)
    data = json_path.read_bytes()
    for bit in sample(range(8 * len(data)), 300):
        corrupt = bytearray(data)
        corrupt[bit // 8] ^= 1 << bit % 8
        json_path.write_bytes(corrupt)
        with pytest.raises(StorageError, match=r"node\.json"):
            load(json_path)
    json_path.write_bytes(data.replace(b'"epoch": 7', b'"epoch": 6'))
    with pytest.raises(StorageError, match="check"):
        load(json_path)
    damaged = [data[:size] for size in sample(range(len(data)), 60)]
    damaged += [
        b"{",
        b"\xff",
        b"[]",
        b"1",
        b"{}",
        b'{"format": 1}',
        b'{"format": "1"}',
        b"\0" * 100,
    ]
    damaged += [b'{"format": 1, "node_id": 7}', b"[" * 100_000]
    for content in (*damaged, b'{"format":1,"x":' + b"[" * 900 + b"]" * 900 + b"}"):
        json_path.write_bytes(content)
        with pytest.raises(StorageError, match=r"node\.json is damaged"):
            load(json_path)


def test_failed_store_leaves_the_previous_node_state(json_path, monkeypatch):
    store_node_state(DISK, str(json_path), STATE)

    def full(self, offset, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    other = StoredNodeState(node_id=NodeId("other"))
    with monkeypatch.context() as patch:
        patch.setattr(PosixFile, "write_at", full)
        with pytest.raises(OutOfSpaceError, match="No space"):
            store_node_state(DISK, str(json_path), other)
    assert load(json_path) == STATE
    store_node_state(DISK, str(json_path), other)
    assert load(json_path) == other


NAMES = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
STATES = st.builds(
    StoredNodeState,
    log_id=st.none() | NAMES.map(LogId),
    node_id=NAMES.map(NodeId),
    role=st.sampled_from(["master", "secondary", None]),
    epoch=st.integers(0, 2**53).map(Epoch),
    epoch_owner=st.none() | NAMES.map(NodeId),
    members=st.lists(NAMES, max_size=4).map(tuple),
    has_failover=st.booleans(),
    member_change_number=st.integers(0, 2**53),
)


@given(STATES, st.binary(min_size=32, max_size=32), st.integers(0, 2**53))
@settings(deadline=None)
def test_random_node_states_and_marks_round_trip(tmp_path_factory, state, digest, number):
    path = tmp_path_factory.getbasetemp() / "any-node.json"
    path.write_bytes(module._encode(state))
    assert load(path) == state
    assert json.loads(path.read_text())["node_id"] == state.node_id
    id_ = EntryId(state.member_change_number)
    mark = DurableMark(Head(state.epoch, id_, digest), EntryId(number), number)
    line = module._durable_line(mark, 17, id_)
    assert len(line) == BLOCK_BYTES
    assert module._parse_durable(line) == (17, mark, id_)
