"""What happens on a link reaches the core, and batches do so only once they are verified."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from replog import __version__
from replog.core import events
from replog.core.effects import CloseLink, Dial, PersistBatches, StoreLogId
from replog.core.messages import Batches, Heartbeat, Welcome
from replog.core.types import GENESIS, Epoch
from replog.node.links import LARGE_PAYLOAD_BYTES, VERIFY_SLICE_BYTES, BatchVerifier
from replog.node.retention import now_ms
from replog.storage.format.batches import BadBatch, encode_batch
from replog.transport.codec import Codec
from replog.transport.connection import ConnectionLostError
from replog.transport.dialer import dial
from tests.node.driven_node import control_messages
from tests.support.fake_master import TIME_MS, batch
from tests.support.link_server import accept_links, close_server, port_of
from tests.support.nodes import until
from tests.support.single_segment import LOG, Append, make
from tests.support.waiting import DEADLINE_S, within_deadline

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


# --- on a real node -----------------------------------------------------------------------

SHORT_AND_LONG = pytest.mark.parametrize(
    "text", ["end", "x" * LARGE_PAYLOAD_BYTES + "end"], ids=["short", "long"]
)


async def welcomed(node):
    """Return a new peer, which may send large frames."""
    peer = await node.connect()
    await peer.send(Welcome(LOG, "master", 1, "http://master", (), release=__version__))
    return peer


@pytest.fixture
async def node(drive):
    node = await drive()
    await node.perform(StoreLogId(LOG))
    return node


async def test_every_message_reaches_the_core_once_and_in_order(node):
    _, peer = await node.connect(), await node.connect()
    messages = control_messages()
    assert await peer.send(*messages) == [events.Received(peer.link, one) for one in messages]


@SHORT_AND_LONG
async def test_batches_reach_the_core_only_if_they_verify(node, text):
    peer, good = await welcomed(node), _frame(text)
    assert await peer.send(good) == [events.Received(peer.link, good)]
    corrupt = replace(good, payload=good.payload.replace(b'end"', b'End"'))
    other_log = batch(GENESIS, text, log_id="other")
    trailer = {"epoch": 1, "committed_id": 0, "time_ms": 2 * TIME_MS, "seal": False}
    invalid = encode_batch(after=good.head, messages=(rb'"\q%b"' % text.encode(),), **trailer)
    not_json = Batches(1, good.head, invalid.head, 0, invalid.payload)
    for bad in (corrupt, replace(good, head=GENESIS), other_log, not_json):
        assert await peer.send(bad) == [events.InvalidFrameReceived(peer.link, ANY)]


@SHORT_AND_LONG
async def test_batches_are_refused_while_the_node_has_no_log(drive, text):
    peer = await welcomed(await drive())
    for frame in (_frame(text), batch(_frame("one").head, text)):
        assert await peer.send(frame) == [events.InvalidFrameReceived(peer.link, ANY)]


@SHORT_AND_LONG
@pytest.mark.parametrize("fault", [{"time_ms": TIME_MS - 1}, {"opens": True}], ids=str)
async def test_frame_is_verified_against_the_previous_frame_of_its_link(node, text, fault):
    peer, other = await welcomed(node), await welcomed(node)
    first = batch(GENESIS, text, log_id=LOG)
    second = batch(first.head, text, log_id=LOG, **fault)
    refused = events.InvalidFrameReceived(peer.link, ANY)
    assert await peer.send(first, second) == [events.Received(peer.link, first), refused]
    assert await peer.send(first) == [events.Received(peer.link, first)], "it may be sent again"
    assert await other.send(second) == [events.Received(other.link, second)]


@pytest.mark.parametrize("fault", [{}, {"head": GENESIS}], ids=["valid", "invalid"])
async def test_frame_is_dropped_if_its_link_closes_during_verification(node, monkeypatch, fault):
    peer, verify = await welcomed(node), BatchVerifier.verify

    async def verify_and_close(*arguments, **options):
        try:
            await verify(*arguments, **options)
        finally:
            node.executor.perform(CloseLink(peer.link, "replaced"))

    monkeypatch.setattr(BatchVerifier, "verify", verify_and_close)
    await peer.connection.send(peer.codec.encode(replace(_frame(*[HALF] * 10), **fault)))
    assert await node.events_through(events.LinkClosed(peer.link, "replaced")) == [ANY]


async def test_batches_that_do_not_fit_the_log_are_reported_on_every_open_link(node):
    closed, *peers = [await node.connect() for _ in range(3)]
    closed.connection.abort()
    await node.events_through(events.LinkClosed(closed.link, ANY, is_abrupt=True))
    after_a_gap = batch(_frame("one").head, "two")
    assert await node.perform(PersistBatches((after_a_gap,))) == [
        events.PersistRefused(ANY, is_disk_full=False),
        *(events.InvalidFrameReceived(peer.link, ANY) for peer in peers),
    ]


async def test_only_new_bytes_of_an_incomplete_message_count_as_contact(node):
    peer, links = await welcomed(node), node.node._links
    link = links.get(peer.link)

    async def contact(now, data=b""):
        expected_bytes = link.received_bytes + len(data)
        peer.connection._transport.write(data)
        await until(lambda: link.received_bytes == expected_bytes, "the bytes arrive")
        links.report_partial_messages(now)
        return await node.perform()

    assert await contact(100) == []
    assert await contact(200, b"\0\0\1\0o") == [events.BytesReceived(peer.link, 5)]
    assert await contact(201, b"{") == [], "reports are at least half a second apart"
    assert await contact(250, b"{") == [events.BytesReceived(peer.link, 2)]
    assert await contact(300) == []
    assert await contact(301, b"{") == []
    link.close("replaced")
    links.report_partial_messages(400)
    assert node.core.events == []


async def test_failed_dial_counts_as_refused_only_if_nothing_listens(node):
    """A refusal shows that the master's process has ended, which starts an election at once."""
    server = await accept_links(lambda *_: False)
    node.executor.perform(Dial(0, f"http://127.0.0.1:{port_of(server)}"))
    await node.events_through(events.DialFailed(0, ANY, is_refused=False))
    await close_server(server)
    await node.events_through(events.DialFailed(0, ANY, is_refused=True))


async def test_stopping_node_closes_its_links_and_accepts_no_new_one(node):
    closed, peer, links = await node.connect(), await node.connect(), node.node._links
    closed.connection.abort()
    await node.events_through(events.LinkClosed(closed.link, ANY, is_abrupt=True))
    await until(lambda: len(links._incoming_tasks) == len(links._verifiers) == 1, "one is freed")
    await within_deadline(links.close_all())
    assert node.core.events == [events.LinkClosed(peer.link, "the node is stopping")]
    with pytest.raises(ConnectionLostError, match="the node is stopping"):
        await within_deadline((await dial(node.url)).receive())
    assert events.LinkOpened(peer.link + 1) not in await node.perform()


async def test_clock_skew_of_a_peer_is_observed_before_its_link_is_forgotten(node, monkeypatch):
    peer, skews_ms = await node.connect(), []
    link, hour_ms = node.node._links.get(peer.link), 3_600_000

    def observe(core):
        skews_ms.append((link.peer_clock_skew_ms, list(core.events)))

    monkeypatch.setattr(node.node._retention, "observe", observe)
    await peer.send(Heartbeat(1, time_ms=now_ms() + hour_ms))
    peer.connection.abort()
    await node.events_through(events.LinkClosed(peer.link, ANY, is_abrupt=True))
    assert skews_ms == [(pytest.approx(hour_ms, rel=0.1), [])]


async def test_fixed_master_refuses_and_closes_a_link_that_another_node_opens(nodes, monkeypatch):
    monkeypatch.setattr("replog.transport.connector.CONNECT_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr("replog.transport.dialer.UPGRADE_TIMEOUT_S", DEADLINE_S)
    await nodes.master()
    connection = await dial(nodes.url("master"))
    assert Codec().decode(await within_deadline(connection.receive())).kind == "not-a-secondary"
    with pytest.raises(ConnectionLostError):
        await within_deadline(connection.receive())
