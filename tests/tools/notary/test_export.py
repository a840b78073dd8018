"""Exports and proofs have only what was signed, and say what they lack."""

import json
import shutil
from unittest.mock import AsyncMock, Mock

import pytest

from replog import NodeStatus
from replog.cli.proofs.export_selection import ExportSelection
from replog.cli.reading.filters import to_field_conditions
from replog.common.exit_codes import CommandError
from replog.tools.notary.checkpoints import Signature
from replog.tools.notary.errors import NotaryFileError, NotSignedError, TamperingError
from replog.tools.notary.export import Leaf, write_export
from replog.tools.notary.proofs import open_notary
from replog.tools.notary.signing import Signer
from replog.tools.notary.verify import check_export
from tests.tools.notary.fake_log import FakeLog, LocalNotary

LOG = FakeLog().append(*"abcd")


@pytest.fixture
def notary(tmp_path):
    """A notary that has signed the entries 2 to 4, because entry 1 was trimmed."""
    notary = LocalNotary(tmp_path / "notary")
    notary.sign(FakeLog(first_id=2).append(*"bcd"))
    return notary


def export(notary, log, is_match=lambda _: True):
    leaves = [Leaf(*item) for item in log.leaves.items()]
    prover = open_notary(str(notary.path))
    path = str(notary.path.with_name("export"))
    return write_export(
        prover, leaves, path, is_match=is_match, request="", omissions=[], period=range(1, 5)
    )


def test_changed_entry_fails_the_export_although_it_no_longer_matches(notary, tmp_path):
    with pytest.raises(TamperingError, match="entry 3"):
        export(notary, FakeLog().append(*"abXd"), lambda leaf: b"X" not in leaf.data)
    assert [path.name for path in tmp_path.iterdir()] == ["notary"]


def test_restored_entry_that_was_never_signed_is_left_out_and_reported(notary):
    summary = export(notary, LOG)
    assert summary.first_id == 2
    assert "1 of the entries were never signed" in summary.omissions[0]


@pytest.mark.parametrize(
    ("entry_id", "leaf", "cause"),
    [
        (1, LOG.leaves[1], "never signed"),
        (2, b'{"id":2,"erased":"%b"}' % LOG.leaf_hash(2).hex().encode(), "erased"),
        (5, b'{"id":5}', "not signed yet"),
    ],
    ids=["trimmed", "erased", "new"],
)
def test_entry_without_signed_text_has_no_proof(notary, entry_id, leaf, cause):
    with pytest.raises(NotSignedError, match=cause):
        open_notary(str(notary.path)).prove(entry_id, leaf)


def test_checkpoint_with_a_wrong_signature_is_not_given_to_an_auditor(notary, tmp_path):
    other = LocalNotary(tmp_path / "other")
    other.sign(FakeLog(first_id=2).append(*"bcd"))
    shutil.copy(other.path / "checkpoint", notary.path / notary.directory.archived_paths()[0])
    prover = open_notary(str(notary.path))
    assert prover.earliest_checkpoint(2, LOG.leaves[2]) == prover.newest

    shutil.copy(other.path / "checkpoint", notary.path)
    with pytest.raises(NotaryFileError, match="not signed by"):
        open_notary(str(notary.path))


def test_archived_checkpoint_of_another_history_is_not_used(notary):
    signed = notary.open_store().newest
    other = Signer(notary.directory.read("key"), signed.origin).sign(3, bytes(32), seconds=1)
    notary.directory.write(notary.directory.archived_paths()[0], other.note.encode())
    assert open_notary(str(notary.path)).earliest_checkpoint(2, LOG.leaves[2]) == signed


def test_export_is_as_private_as_the_log(notary, tmp_path):
    export(notary, LOG)
    directory = tmp_path / "export"
    assert directory.stat().st_mode & 0o027 == 0
    assert {path.stat().st_mode & 0o137 for path in directory.iterdir()} == {0}


def test_export_shows_where_the_log_ends_now(notary, tmp_path):
    notary.sign(FakeLog(first_id=2).append(*"bcde"))
    export(notary, LOG)
    verdict = check_export(str(tmp_path / "export"), notary.open_store().verifier.key)
    assert "the log ended with entry 5" in verdict


def test_wait_for_a_signature_includes_the_cosignature_of_a_working_witness(notary, monkeypatch):
    def cosign():
        store = notary.open_store()
        store.add_cosignatures(store.newest, [Signature("witness", bytes(4), bytes(72))])

    cosign()
    steps = [lambda: notary.sign(FakeLog(first_id=2).append(*"bcde")), cosign]
    clock = Mock(monotonic=lambda: 0, sleep=lambda _: steps.pop(0)())
    monkeypatch.setattr("replog.tools.notary.proofs.time", clock)
    checkpoint = open_notary(str(notary.path)).wait_for_signature(5).newest
    assert (checkpoint.size, checkpoint.is_cosigned) == (5, True)


def select(ids, *, served=None, signed_id=4, is_current=True, tail=b"", where=(), **health):
    """Select the whole log of a node that claims to have `ids`, and returns `served`."""
    node = Mock(url="http://127.0.0.1:1")
    node.move_to_up_to_date_node.return_value = is_current
    node.available_ids.return_value = ids
    node.health.return_value = NodeStatus(role="master", status="ok", **health)
    body = b"".join(LOG.leaves[entry_id] + b"\n" for entry_id in served or ids)
    stream = AsyncMock()
    stream.read.side_effect = [body + tail, b""]
    node.client.connections.open = AsyncMock(return_value=stream)
    conditions = to_field_conditions(where)
    return ExportSelection(
        node, signed_id, since=None, until=None, topic=None, conditions=conditions
    )


@pytest.mark.parametrize(
    ("ids", "options", "cause"),
    [
        (range(2, 5), {}, "entries 1 to 1 were trimmed"),
        (range(1, 5), {"signed_id": 3, "served": [4]}, "entries 4 to 4 are not yet signed"),
        (range(1, 5), {"is_current": False}, "no master confirms"),
        (range(1, 5), {"damage": (Mock(),)}, "is damaged"),
    ],
)
def test_selection_names_what_the_node_cannot_supply(ids, options, cause):
    [omission] = select(ids, **options).omissions()
    assert cause in omission


@pytest.mark.parametrize(
    ("ids", "health", "missing"),
    [
        (range(1, 4), {}, "4 to 4"),
        (range(1, 3), {"damage": (Mock(),)}, "3 to 4"),
        (range(3, 5), {"missing_id": 2}, "before 3"),
    ],
)
def test_selection_fails_if_the_node_lacks_a_signed_entry(ids, health, missing):
    with pytest.raises(CommandError, match=f"entries {missing} were signed, but are missing"):
        select(ids, **health)


def test_selection_requires_each_node_behind_a_proxy_to_have_the_period():
    selection = select(range(1, 5))
    list(selection.leaves())
    [call] = selection._node.client.connections.open.call_args.args
    assert "min_id=4" in call.request.path


@pytest.mark.parametrize(("served", "missing_id"), [([1, 3, 4], 2), ([1, 2, 3], 4)])
def test_selection_of_all_topics_fails_if_the_node_withholds_an_entry(served, missing_id):
    with pytest.raises(CommandError, match=f"did not return entry {missing_id}"):
        list(select(range(1, 5), served=served).leaves())


def test_selection_drops_the_entries_after_the_end_of_its_range():
    assert [leaf.id for leaf in select(range(1, 5), signed_id=2).leaves()] == [1, 2]


def test_selection_can_exclude_a_prefix():
    selection = select(range(1, 5), where=["user!^=system:"])
    messages = '{"user":"system:node"}', '{"user":"ann"}', "no JSON"
    leaves = (Mock(data=json.dumps({"id": 1, "message": text}).encode()) for text in messages)
    assert [selection.is_match(leaf) for leaf in leaves] == [False, True, True]


def test_unsigned_erased_entry_may_have_matched_a_condition():
    erased = b'{"id":5,"erased":"%b"}\n' % (b"1" * 64)
    selection = select(range(1, 6), signed_id=3, served=[4], tail=erased, where=["a=1"])
    assert "entries 5 to 5 are not yet signed" in selection.omissions()[0]


def test_selection_fails_if_the_response_ends_within_an_entry():
    with pytest.raises(CommandError, match="was cut off"):
        list(select(range(1, 5), served=[1], tail=b'{"id":2,').leaves())
