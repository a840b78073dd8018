"""What happens on a link reaches the core, and batches do so only once they are verified."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import ANY, Mock, call

import pytest
from msgspec.structs import replace

from replog.core import events
from replog.core.messages import Acknowledgement, Batches, Heartbeat, VoteResponse
from replog.core.types import GENESIS, Epoch
from replog.node.links import LARGE_PAYLOAD_BYTES, VERIFY_SLICE_BYTES, BatchVerifier, NodeLinks
from replog.storage.format.batches import BadBatch
from tests.support.single_segment import LOG, Append, make

HALF = "x" * (VERIFY_SLICE_BYTES // 2)


class _Thread(ThreadPoolExecutor):
    """A thread that counts its jobs."""

    jobs = 0

    def submit(self, job, /, *args, **more):
        self.jobs += 1
        return super().submit(job, *args, **more)


def _frame(*texts):
    payload, heads = make([Append((text,)) for text in texts])
    return Batches(Epoch(1), GENESIS, heads[-1], heads[0].last_id, payload)


async def _verify(batches):
    """Return the number of event loop iterations and of thread jobs during verification."""
    turns = 0
    is_done = False

    async def others():
        nonlocal turns
        while not is_done:
            turns += 1
            await asyncio.sleep(0)

    with _Thread(1) as threads:
        beside = asyncio.create_task(others())
        try:
            await BatchVerifier().verify(batches, log_id=LOG, threads=threads)
        finally:
            is_done = True
            await beside
        return turns, threads.jobs


def test_verification_yields_between_the_batches_of_a_long_frame():
    turns, jobs = asyncio.run(_verify(_frame(*[HALF] * 20)))
    assert turns >= 10
    assert jobs == 0


def test_large_batch_is_verified_in_a_thread():
    _, jobs = asyncio.run(_verify(_frame(HALF, "x" * LARGE_PAYLOAD_BYTES, HALF)))
    assert jobs == 1


@pytest.mark.parametrize(
    "long", ["", "x" * LARGE_PAYLOAD_BYTES], ids=["on the loop", "in a thread"]
)
def test_a_bad_batch_at_the_end_of_a_long_frame_is_refused(long):
    good = _frame(*[HALF] * 10, long + "end")
    bad = replace(good, payload=good.payload.replace(b'end"', b'End"'))
    with pytest.raises(BadBatch, match="does not match its hash"):
        asyncio.run(_verify(bad))


def test_frame_with_a_mismatched_head_is_refused():
    good = _frame(*[HALF] * 10)
    with pytest.raises(BadBatch, match="but the sender declared"):
        asyncio.run(_verify(replace(good, head=GENESIS)))


@pytest.fixture
def node():
    """The links of a node, as `node.links`. `node.link` is one that it has just dialled."""
    node = Mock()
    node.refusal.return_value = None
    node.link.configure_mock(id=1, close_reason=None, unacked_sends=[], reported_bytes=0)
    node.link.received_bytes = node.link.delivered_bytes = 0
    callbacks = [
        "handle",
        "refusal",
        "on_replicated",
        "after_acknowledgement",
        "before_link_closed",
    ]
    node.links = NodeLinks(
        Mock(log_id=LOG),
        threads=None,
        **{name: getattr(node, name) for name in callbacks},
    )
    node.links.link_opened(node.link, 0)
    assert node.mock_calls == [call.handle(events.LinkOpened(1, 0))]
    node.reset_mock()
    return node


@pytest.mark.parametrize("text", ["", "x" * LARGE_PAYLOAD_BYTES], ids=["short", "long"])
async def test_messages_reach_the_core_in_order_and_corrupt_batches_do_not(node, text):
    good = _frame(text + "end")
    bad = replace(good, payload=good.payload.replace(b'end"', b'End"'))
    messages = [VoteResponse(1, False, True, 1), Heartbeat(1), good, Acknowledgement(GENESIS)]
    for message in (*messages, bad):
        await node.links.handle_message(node.link, message)
    assert node.mock_calls == [
        *(call.handle(events.Received(1, message)) for message in messages),
        call.after_acknowledgement(),
        call.handle(events.InvalidFrameReceived(1, ANY)),
    ]


async def test_batches_are_dropped_if_their_link_closes_during_the_verification(node):
    receiving = asyncio.create_task(node.links.handle_message(node.link, _frame(*[HALF] * 10)))
    await asyncio.sleep(0)
    node.link.close_reason = "replaced"
    await receiving
    node.links.reject_batches("they do not fit")
    assert node.links.get(1) is None
    assert node.mock_calls == []


def test_failures_of_links_reach_the_core(node):
    node.links.reject_batches("they do not fit")
    node.links.link_closed(node.link, "reset")
    node.links.dial_failed(0, "refused", is_refused=True)
    node.links.dial_failed(0, "timed out")
    assert node.links.get(1) is None
    assert node.mock_calls == [
        call.handle(events.InvalidFrameReceived(1, "they do not fit")),
        call.before_link_closed(),
        call.handle(events.LinkClosed(1, "reset")),
        call.handle(events.DialFailed(0, "refused", is_refused=True)),
        call.handle(events.DialFailed(0, "timed out", is_refused=False)),
    ]


def test_only_new_bytes_of_an_incomplete_message_count_as_contact(node):
    node.link.received_bytes = 10
    node.links.try_handle_message(node.link, Heartbeat(1))
    node.reset_mock()
    for now, node.link.received_bytes in ((100, 10), (200, 15), (300, 15)):
        node.links.report_partial_messages(now)
    assert node.mock_calls == [call.handle(events.BytesReceived(1, 5))]


def test_fixed_master_refuses_only_the_links_that_others_open(node):
    node.refusal.return_value, incoming = "refusal", Mock(id=2)
    node.links.link_opened(incoming, None)
    node.links.link_opened(Mock(id=3), 0)
    assert incoming.mock_calls == [call.send("refusal"), call.close(ANY)]
    assert node.handle.mock_calls == [call(events.LinkOpened(3, 0))]
