"""`CommitUpdateBuffer`: when a commit update waits for the next batch, and when it is dropped."""

import asyncio

import pytest

from replog.core.messages import Batches, CommitUpdate
from replog.core.types import GENESIS
from replog.transport import commit_updates
from replog.transport.commit_updates import SCORE_MAX, SCORE_TO_WAIT, CommitUpdateBuffer
from tests.support.nodes import until

WAIT_S = 3600.0


@pytest.fixture(autouse=True)
def _wait_longer_than_any_test(monkeypatch):
    monkeypatch.setattr(commit_updates, "BATCH_WAIT_S", WAIT_S)


class Sender:
    """A buffer with a manual clock, and the commit ids of the updates that it sent."""

    def __init__(self):
        self.now, self.committed_id, self.sent = 0.0, 0, []
        self.buffer = CommitUpdateBuffer(
            lambda update: self.sent.append(update.committed_id), lambda: self.now
        )

    async def commit(self, *, can_wait=True):
        self.committed_id += 1
        self.buffer.add(CommitUpdate(1, self.committed_id), can_wait_for_batch=can_wait)
        await asyncio.sleep(0)

    async def append_in_a_loop(self, count, *, pause_s=0.0, can_wait=True):
        for _ in range(count):
            await self.commit(can_wait=can_wait)
            self.now += pause_s
            self.buffer.handle_outgoing_batches(Batches(1, GENESIS, GENESIS, self.committed_id))


async def test_batches_replace_the_updates_once_appends_come_back_to_back():
    sender = Sender()
    await sender.append_in_a_loop(100)
    sender.buffer.flush()
    assert sender.sent == [*range(1, SCORE_TO_WAIT + 1)]


@pytest.mark.parametrize("options", [{"pause_s": WAIT_S}, {"can_wait": False}])
async def test_every_update_is_sent_at_once_if_appends_pause_or_it_cannot_wait(options):
    sender = Sender()
    await sender.append_in_a_loop(100, **options)
    assert sender.sent == [*range(1, 101)]


async def test_updates_stop_waiting_after_a_long_pause():
    sender = Sender()
    await sender.append_in_a_loop(SCORE_MAX)
    await sender.append_in_a_loop(1, pause_s=10 * WAIT_S)
    await sender.commit()
    assert sender.sent[-1] == sender.committed_id


async def test_waiting_update_is_sent_when_no_batch_follows(monkeypatch):
    sender = Sender()
    await sender.append_in_a_loop(SCORE_MAX)
    monkeypatch.setattr(commit_updates, "BATCH_WAIT_S", 0.002)
    await sender.commit()
    await until(lambda: sender.sent[-1] == sender.committed_id, "the update is sent")


@pytest.mark.parametrize(("epoch", "behind_by"), [(1, 1), (2, 0)])
async def test_update_is_kept_if_the_batch_has_an_older_commit_id_or_another_epoch(
    epoch, behind_by
):
    sender = Sender()
    await sender.append_in_a_loop(SCORE_MAX)
    await sender.commit()
    batches = Batches(epoch, GENESIS, GENESIS, sender.committed_id - behind_by)
    sender.buffer.handle_outgoing_batches(batches)
    assert sender.committed_id not in sender.sent
    sender.buffer.flush()
    assert sender.sent[-1] == sender.committed_id
