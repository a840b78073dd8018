"""Contract tests: the fake node and the real one behave the same where routes rely on it.

The real node is a master whose two secondaries are unreachable.
"""

import asyncio
import json
from contextlib import asynccontextmanager

import msgspec
import pytest

from replog.config.loading import load_settings
from replog.core.effects import AppendPending, RefusalReason, Refused, Stored
from replog.core.types import EntryId, ticks
from replog.http.routes.administration.health import health_fields
from replog.node.monitoring.status import Receipt, Role
from replog.node.node import start_node
from replog.node.pending_requests import AppendCommand
from replog.storage.format.lines import encode_message
from tests.http.fake_node import URLS, FakeNode
from tests.http.schema_check import api_schemas, schema_violations
from tests.support.waiting import DEADLINE_S

POLL_INTERVAL_S = 0.01


@asynccontextmanager
async def _fake(directory):
    del directory
    node = FakeNode()
    node.reachable = 1
    yield node, node.stopping.set


@asynccontextmanager
async def _real(directory):
    flags = {
        "role": "master",
        "data_dir": str(directory),
        "secondaries": "http://127.0.0.1:9,http://127.0.0.1:11",  # Nothing listens there.
        "advertise_url": URLS[0],
    }
    node = await start_node(load_settings(flags=flags, environment={}, config_path=None))
    try:
        yield node, node.request_stop
    finally:
        await node.stop()


for_fake_and_real = pytest.mark.parametrize("start", [_fake, _real])


@pytest.fixture(autouse=True)
def _tolerate_slow_disks(monkeypatch):
    monkeypatch.setattr(
        "replog.core.leader.append.pipeline.TIMEOUT_GRACE_PERIOD", ticks(DEADLINE_S)
    )


async def _until_committed(node, last_id=1):
    while (await node.read_point()).committed_id < last_id:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(POLL_INTERVAL_S)


@for_fake_and_real
async def test_append_outcomes_are_the_same(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        assert node.role is Role.MASTER
        hello = (encode_message("hello"),)
        assert await node.append(AppendCommand(hello, concern=1)) == Stored(
            EntryId(1), EntryId(1), 1, 3
        )
        assert await node.append(AppendCommand(hello), timeout_s=0.0) == AppendPending(
            EntryId(2), EntryId(2), 3, URLS[:1]
        )
        refused = await node.append(AppendCommand(hello, concern=4))
        assert isinstance(refused, Refused)
        assert refused.reason is RefusalReason.BAD_WRITE_CONCERN
        assert "3" in refused.detail
        point = await node.read_point()
        assert (point.committed_id, point.has_master) == (2, True)


@for_fake_and_real
async def test_entries_are_lines_with_their_newlines(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        for text in ("one", "two\n", "three"):
            await node.append(AppendCommand((encode_message(text),), concern=1))
        chunks = [chunk async for chunk in node.reader.read(EntryId(2), EntryId(3))]
        assert b"".join(chunks) == b'{"id":2,"message":"two\\n"}\n{"id":3,"message":"three"}\n'
        assert all(chunk.endswith(b"\n") for chunk in chunks)


@for_fake_and_real
async def test_stop_completes_waiting_appends_and_refuses_new_ones(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, stop):
        waiting = asyncio.ensure_future(
            node.append(AppendCommand((encode_message("waits"),), concern=3))
        )
        await _until_committed(node)
        assert not waiting.done()
        stop()
        assert node.stopping.is_set()
        assert await waiting == AppendPending(EntryId(1), EntryId(1), 3, URLS[:1])


@for_fake_and_real
async def test_a_cancelled_append_leaves_its_entry(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        waiting = asyncio.ensure_future(
            node.append(AppendCommand((encode_message("waits"),), concern=3))
        )
        await _until_committed(node)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert (await node.read_point()).committed_id == 1


@for_fake_and_real
async def test_started_append_completes_later_or_can_be_abandoned(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, stop):
        outcomes = []
        hello = (encode_message("hello"),)
        node.begin_append(AppendCommand(hello, concern=1), None, outcomes.append)
        assert outcomes == []
        while not outcomes:  # noqa: ASYNC110 - a callback has no event
            await asyncio.sleep(POLL_INTERVAL_S)
        assert outcomes == [Stored(EntryId(1), EntryId(1), 1, 3)]
        waiting = node.begin_append(AppendCommand(hello, concern=3), None, outcomes.append)
        await _until_committed(node, 2)
        node.abandon(waiting)
        stop()
        assert isinstance(await node.append(AppendCommand(hello, concern=1)), Refused | Stored)
        assert len(outcomes) == 1


@for_fake_and_real
async def test_health_has_the_same_fields(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        expected = health_fields(FakeNode().health())
        assert list(health_fields(node.health())) == list(expected)
        assert len(node.health().secondaries) == 2
        fields = json.loads(msgspec.json.encode(health_fields(node.health())))
        assert schema_violations(fields, api_schemas()["HealthOfMaster"], api_schemas()) == []


@for_fake_and_real
async def test_page_hash_and_time_lookups_give_the_same_results(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        if isinstance(node, FakeNode):
            node.in_memory_entries = 1000
        assert await node.reader.first_id_since(0) == 1
        for text in ("one", "two", "three"):
            await node.append(AppendCommand((encode_message(text),), concern=1))
        await _until_committed(node)
        assert node.read_point_now() == await node.read_point()
        page = node.reader.try_read_page(EntryId(2), EntryId(3))
        assert page is not None
        assert page.lines == b'{"id":2,"message":"two"}\n{"id":3,"message":"three"}\n'
        assert page.hash == await node.reader.hash_at(EntryId(3)) == node.head.hash
        assert page.hash != await node.reader.hash_at(EntryId(2))
        assert await node.reader.first_id_since(0) == 1
        assert await node.reader.first_id_since(253_402_300_799_999) == 4


@for_fake_and_real
async def test_keyed_append_is_stored_once_and_each_retry_waits_for_its_own_w(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        three = tuple(map(encode_message, "abc"))
        for number, (messages, keys) in enumerate(
            [(three[:1], ("one",)), (three, ("all", None, "all")), (three, (None, "b", "c"))]
        ):
            first = EntryId([1, 2, 5][number])
            last = EntryId(first + len(messages) - 1)
            for is_replayed in (False, True, True):
                outcome = await node.append(AppendCommand(messages, concern=1, keys=keys))
                assert outcome == Stored(first, last, 1, 3, is_replayed)
            outcome = await node.append(
                AppendCommand(messages, concern="all", keys=keys), timeout_s=0.0
            )
            assert outcome == AppendPending(first, last, 3, URLS[:1], is_replayed=True)
        assert (await node.read_point()).committed_id == 7


@for_fake_and_real
async def test_reused_key_is_refused_with_the_id_of_its_entry(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        a, b, c = map(encode_message, "abc")
        for messages, keys in [((a,), ("k",)), ((a, b), ("l", "l")), ((a, b), ("m", None))]:
            await node.append(AppendCommand(messages, concern=1, keys=keys))
        for messages, keys, entry_id in [
            ((b,), ("k",), 1),
            ((a, b), ("k", "k"), 1),
            ((a,), ("l",), 2),
            ((a, c), ("l", "l"), 2),
            ((a, b, b), ("l", None, "l"), 2),
            ((b, b), ("m", None), 4),
            ((c, a), ("new", "k"), 1),
            ((a, a), ("m", "k"), 1),
        ]:
            refused = await node.append(AppendCommand(messages, concern=1, keys=keys))
            assert isinstance(refused, Refused), (messages, keys)
            assert (refused.reason, refused.id) == (RefusalReason.KEY_REUSED, entry_id)
        assert (await node.read_point()).committed_id == 5


@for_fake_and_real
async def test_failed_condition_is_refused_with_the_last_id(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, _stop):
        two = tuple(map(encode_message, "ab"))
        for expect, outcome in [(1, 0), (0, Stored(EntryId(1), EntryId(2), 1, 3)), (0, 2), (3, 2)]:
            response = await node.append(AppendCommand(two, concern=1, expect=EntryId(expect)))
            if isinstance(response, Refused):
                assert (response.reason, response.last_id) == (
                    RefusalReason.PRECONDITION_FAILED,
                    outcome,
                )
            else:
                assert response == outcome
        for is_replayed in (False, True):  # The key is checked before the condition.
            response = await node.append(
                AppendCommand(two, concern=1, keys=("k", "k"), expect=EntryId(2))
            )
            assert response == Stored(EntryId(3), EntryId(4), 1, 3, is_replayed)


@for_fake_and_real
async def test_receipt_lists_the_nodes_that_have_an_entry(start, tmp_path):
    async with start(tmp_path / start.__name__) as (node, stop):
        for text in "ab":
            await node.append(AppendCommand((encode_message(text),), concern=1))
        receipt = await node.receipt(EntryId(1), concern=1, timeout_s=0.0)
        assert isinstance(receipt, Receipt)
        assert (receipt.id, receipt.required, receipt.is_met) == (1, 1, True)
        [holder] = receipt.holders
        assert (holder.url, holder.last_id) == (URLS[0], 2)
        assert holder.hash == node.head.hash.hex()
        faults_found = schema_violations(
            json.loads(msgspec.json.encode(receipt)),
            {"$ref": "#/components/schemas/Receipt"},
            api_schemas(),
        )
        assert faults_found == []
        assert holder.since is not None
        concerns = [("majority", 2), ("all", 3), (None, 3)]
        for concern, required in concerns:
            unmet = await node.receipt(EntryId(2), concern=concern, timeout_s=0.01)
            assert isinstance(unmet, Receipt)
            assert (unmet.required, unmet.is_met, len(unmet.holders)) == (required, False, 1)
        for entry_id, concern, reason in (
            (3, 1, RefusalReason.UNKNOWN_ID),
            (1, 4, RefusalReason.BAD_WRITE_CONCERN),
        ):
            refused = await node.receipt(EntryId(entry_id), concern=concern, timeout_s=None)
            assert isinstance(refused, Refused)
            assert refused.reason is reason
        waiting = asyncio.ensure_future(node.receipt(EntryId(1), concern=3, timeout_s=None))
        await asyncio.sleep(0)
        assert not waiting.done()
        stop()
        stopped = await waiting
        assert isinstance(stopped, Receipt)
        assert not stopped.is_met
