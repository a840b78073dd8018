"""What the notary refuses to sign, and what it keeps when a node or its own disk fails."""

import asyncio
import shutil
import stat
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import pytest

from replog.testing import free_ports
from replog.tools.notary.checkpoints import Signature
from replog.tools.notary.errors import NotaryFileError, TamperingError, TransientNotaryError
from replog.tools.notary.merkle import PLACEHOLDER_LEAF, TILE_WIDTH
from replog.tools.notary.service import NotaryService
from tests.cli.runner import invoke
from tests.tools.notary.fake_log import FakeLog, LocalNotary


@pytest.fixture
def log():
    return FakeLog().append(*"abc")


@pytest.fixture
def notary(log, tmp_path):
    notary = LocalNotary(tmp_path / "notary")
    notary.sign(log)
    return notary


@contextmanager
def failing_write(notary, prefix):
    """Expect the notary to stop, because it cannot write the files with this prefix."""
    write = notary.directory.write

    def write_or_fail(name, data):
        if name.startswith(prefix):
            raise NotaryFileError("the disk is full")
        write(name, data)

    with (
        patch.object(notary.directory, "write", write_or_fail),
        pytest.raises(NotaryFileError, match="the disk is full"),
    ):
        yield


# --- lost and changed entries ---------------------------------------------------------------------


def test_loss_of_one_signed_entry_is_tampering(notary):
    with pytest.raises(TamperingError, match="entries were lost"):
        notary.sign(FakeLog().append(*"ab"))


@pytest.mark.parametrize(
    ("lag", "health"), [(None, {}), (1, {}), (0, {"damage": [{}]}), (0, {"missing_id": 1})]
)
def test_short_log_of_a_stale_or_damaged_node_is_not_tampering(notary, lag, health):
    short = FakeLog().append(*"ab")
    short.lag = lag
    short.health = health
    with pytest.raises(TransientNotaryError):
        notary.sign(short)


@pytest.mark.parametrize("messages", ["Xbc", "abX", "Xbcd", "abXd"])
def test_changed_entry_is_found_whether_or_not_the_log_has_grown(notary, messages):
    with pytest.raises(TamperingError, match=f"entry {messages.index('X') + 1} is not the one"):
        notary.sign(FakeLog().append(*messages))
    assert notary.size == 3


def test_comparison_that_was_cut_short_starts_again(notary):
    position = notary.directory.read("place")
    restored = FakeLog("restored").append("a").seal().append("X", "c")
    restored.segments[1].data = b""
    with pytest.raises(TransientNotaryError, match="stopped returning"):
        notary.sign(restored)
    assert notary.directory.read("place") == position


@pytest.mark.parametrize(("lag", "health"), [(None, {}), (1, {}), (0, {"damage": [{}]})])
def test_log_is_not_signed_as_idle_if_newer_entries_may_exist(log, notary, lag, health):
    log.lag = lag
    log.health = health
    with (
        patch("replog.tools.notary.store.CheckpointStore.sign") as sign,
        pytest.raises(TransientNotaryError),
    ):
        notary.sign(log)
    sign.assert_not_called()


# --- gaps and erasures ----------------------------------------------------------------------------


def test_gap_of_one_entry_needs_consent_and_survives_a_rebuild(log, notary):
    trimmed = FakeLog(first_id=5).append("e")
    with pytest.raises(TamperingError, match="--accept-gap"):
        notary.sign(trimmed)
    notary.sign(trimmed, accept_gap=True)
    shutil.rmtree(notary.path / "tile")
    notary.sign(log.append("d", "e"))
    assert notary.open_store().tree().leaf(3) == PLACEHOLDER_LEAF


def test_files_that_one_node_has_lost_are_not_called_a_gap(notary):
    incomplete = FakeLog(first_id=5).append("e")
    incomplete.health = {"missing_id": 4}
    with pytest.raises(TransientNotaryError, match="damaged"):
        notary.sign(incomplete)


def test_gap_that_was_never_signed_is_forgotten(log, notary):
    with failing_write(notary, "checkpoint"):
        notary.sign(FakeLog(first_id=5).append("e"), accept_gap=True)
    notary.sign(log.append("d", "e"))
    shutil.rmtree(notary.path / "tile")
    notary.sign(log)
    assert notary.open_store().tree().leaf(3) == log.leaf_hash(4)


def test_erased_entry_with_the_placeholder_hash_is_refused(log, notary):
    with pytest.raises(TamperingError, match="forged hash"):
        notary.sign(log.append_erased(PLACEHOLDER_LEAF), accept_erased=True)


def test_consent_covers_only_the_entries_that_were_erased_then(log, notary):
    def erased(log_id):
        return FakeLog(log_id).append_erased(log.leaf_hash(1))

    notary.sign(erased("first").append("b", "c"), accept_erased=True)
    for _ in range(2):
        with pytest.raises(TamperingError, match=r"erased entry 2\."):
            notary.sign(erased("second").append_erased(log.leaf_hash(2)).append("c", "d"))
    assert notary.size == 3


def test_second_consent_keeps_the_first(log, notary):
    def erased(log_id):
        return FakeLog(log_id).append_erased(log.leaf_hash(1))

    notary.sign(erased("first").append("b", "c"), accept_erased=True)
    notary.sign(erased("second").append_erased(log.leaf_hash(2)).append("c"), accept_erased=True)
    notary.sign(erased("restored").append_erased(log.leaf_hash(2)).append("c", "d"))
    assert notary.size == 4


def test_corrupt_consent_accepts_no_erasure(log, notary):
    notary.directory.write("erased", b"[1")
    with pytest.raises(TamperingError, match=r"erased entry 1\."):
        notary.sign(FakeLog("erased").append_erased(log.leaf_hash(1)).append("b", "c"))


def test_consent_that_cannot_be_stored_is_neither_reported_nor_used(log, notary):
    erased = FakeLog("erased").append_erased(log.leaf_hash(1)).append("b", "c", "d")
    with failing_write(notary, "erased"):
        notary.sign(erased, accept_erased=True)
    assert not any("accepted" in warning for warning in notary.warnings)
    assert notary.size == 3


def test_accept_erased_needs_once(notary, monkeypatch):
    monkeypatch.setattr(NotaryService, "run_forever", AsyncMock())
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    assert invoke("notary", notary.path, "--url", url, "--accept-erased").exit_code == 2


def test_consent_is_not_stored_if_a_later_entry_was_changed(log, notary):
    forged = FakeLog("erased").append_erased(log.leaf_hash(1)).seal().append("b", "X")
    with pytest.raises(TamperingError, match="entry 3 is not the one"):
        notary.sign(forged, accept_erased=True)
    assert notary.directory.read("erased") is None


# --- the notary's own files -----------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["tile/0", "tile/1", "checkpoint", "place"])
def test_failed_write_leaves_a_signed_tree_from_which_the_notary_continues(log, notary, prefix):
    log.append(*"x" * TILE_WIDTH)
    with failing_write(notary, prefix):
        notary.sign(log)
    assert notary.open_store().tree().leaf(0) == log.leaf_hash(1)
    notary.sign(log)
    assert (notary.size, notary.warnings) == (log.last_id, [])


def test_old_copy_of_the_checkpoint_does_not_allow_another_history(log, notary):
    old_checkpoint = notary.directory.read("checkpoint")
    shutil.rmtree(notary.path / "checkpoints")  # The next checkpoint is the first of its hour.
    notary.sign(log.append("d"))
    notary.directory.write("checkpoint", old_checkpoint)
    with pytest.raises(TamperingError, match="entry 4 is not the one"):
        notary.sign(FakeLog().append(*"abcX"))


def test_archived_checkpoint_of_another_key_is_ignored(notary, tmp_path):
    other = LocalNotary(tmp_path / "other")
    other.sign(FakeLog().append(*"wxyz"))
    shutil.copy(other.path / "checkpoint", notary.path / "checkpoints/cosigned")
    assert notary.size == 3


def test_edited_checkpoint_is_refused_although_it_names_the_right_key(notary):
    edited = replace(notary.open_store().newest, size=4)
    notary.directory.write("checkpoint", edited.note.encode())
    with pytest.raises(NotaryFileError, match="is not signed by"):
        notary.open_store()


def test_archived_checkpoint_is_never_replaced(log, notary):
    [path] = notary.directory.archived_paths()
    archived = notary.directory.read(path)
    notary.sign(log.append("d"))
    assert notary.directory.read(path) == archived


@pytest.mark.parametrize(("first_id", "error"), [(1, TamperingError), (2, NotaryFileError)])
def test_rebuild_from_a_changed_log_keeps_the_remaining_hashes(notary, first_id, error):
    tile = notary.path / "tile/0/000.p/3"
    remaining = tile.read_bytes()[:-1]
    tile.write_bytes(remaining)
    with pytest.raises(error):
        notary.sign(FakeLog(first_id=first_id).append(*"xyz"))
    assert tile.read_bytes() == remaining


def test_damaged_old_tile_is_rebuilt_while_the_log_still_has_its_entries(log, notary):
    notary.sign(log.append(*"x" * TILE_WIDTH))
    tile = notary.path / "tile/0/000"
    intact = tile.read_bytes()
    tile.write_bytes(intact[::-1])
    notary.sign(log)
    assert tile.read_bytes() == intact


def test_interrupted_creation_starts_over(log, tmp_path):
    notary = LocalNotary(tmp_path / "notary")
    with failing_write(notary, "checkpoint"):
        notary.sign(log)
    notary.sign(log)
    assert notary.size == 3


def test_only_the_owner_can_read_the_private_key(notary):
    assert stat.S_IMODE((notary.path / "key").stat().st_mode) == 0o600


def test_private_key_is_not_created_in_a_data_directory(tmp_path):
    (tmp_path / "segments").mkdir()
    result = invoke("notary", tmp_path, "--once", "--url", f"http://127.0.0.1:{free_ports(1)[0]}")
    assert (result.exit_code, (tmp_path / "key").exists()) == (1, False)


# --- witnesses and alerts -------------------------------------------------------------------------


def test_late_cosignature_does_not_change_a_newer_checkpoint(log, notary):
    older = notary.open_store().newest
    notary.sign(log.append("d"))
    store = notary.open_store()
    newest = store.newest
    signature = Signature("witness", bytes(4), b"of the newest tree")
    store.add_cosignatures(newest, [signature])
    store.add_cosignatures(older, [replace(signature, value=b"of the older tree")])
    for name in ("checkpoint", "checkpoints/cosigned"):
        assert notary.directory.read(name).decode() == newest.note + signature.line


@pytest.mark.parametrize(("outcome", "requests"), [(None, 1), (TransientNotaryError("down"), 0)])
def test_witness_renews_its_timestamp_only_while_the_log_can_be_read(
    notary, monkeypatch, outcome, requests
):
    monkeypatch.setattr("replog.tools.notary.service.IDLE_COSIGN_INTERVAL_S", 0)
    signer = AsyncMock()
    signer.update.side_effect = [outcome, NotaryFileError("the end of the test")]
    witness = AsyncMock(cosigned_size=3)
    service = NotaryService(notary.open_store(), signer, [witness], notary.warnings.append)
    with pytest.raises(NotaryFileError):
        asyncio.run(service.run_forever(every_s=0))
    assert witness.cosign.await_count == requests


def test_witness_that_has_seen_another_tree_stops_the_service(notary):
    signer = AsyncMock()
    signer.update.side_effect = [None, None, NotaryFileError("the service has continued")]
    witness = AsyncMock(cosigned_size=0)
    witness.cosign.side_effect = TamperingError("another tree")
    service = NotaryService(notary.open_store(), signer, [witness], notary.warnings.append)
    with pytest.raises(TamperingError):
        asyncio.run(service.run_forever(every_s=0))


@pytest.mark.parametrize("step", ["update", "cosign"])
def test_tampering_sets_the_metric_for_the_alert(notary, step):
    failing = AsyncMock(committed_id=3)
    getattr(failing, step).side_effect = TamperingError("changed")
    service = NotaryService(notary.open_store(), failing, [failing], notary.warnings.append)
    with pytest.raises(TamperingError):
        asyncio.run(service.run_once())
    assert service.metrics.get_sample_value("replog_notary_forked") == 1
