"""Counts on a real log give the same results with and without columns, whatever is cached."""

import asyncio
import json
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from itertools import batched
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replog.node.reading import block_columns, block_count, block_plan, count_cache, counts
from replog.node.reading.block_count import Aggregation
from replog.node.reading.block_plan import CountQuery
from replog.node.reading.read_plan import Selection
from replog.node.reading.reads import CommitWatcher
from replog.node.reading.topics import TopicReader
from replog.query import tallies
from replog.query.condition_parser import parse_conditions
from replog.query.groups import Grouping
from replog.query.json_matching import has_fields
from replog.query.sums import UnsummableError
from replog.query.topic_filter import TopicFilter
from replog.query.zones import parse_zone
from replog.storage.files import PosixFilesystem
from replog.storage.search.search import SearchFilter
from tests.query.odd_json import odd_messages
from tests.storage.logs import TIME_MS, append, open_log
from tests.support.variants import slow_except

pytestmark = pytest.mark.anyio

BATCH_ENTRIES = 10
BATCH_SPACING_MS = 7000


class CountedLog:
    """A log with the counts of a node."""

    def __init__(self, log, messages, topics):
        for number, ids in enumerate(
            batched(range(1, len(messages) + 1), BATCH_ENTRIES, strict=False)
        ):
            ids_by_topic = {}
            for entry_id in ids:
                ids_by_topic.setdefault(topics[entry_id - 1], []).append(entry_id)
            time_ms = TIME_MS + number * BATCH_SPACING_MS
            append(log, *messages[ids[0] - 1 : ids[-1]], topics=ids_by_topic, time_ms=time_ms)
        self.last_id = log.head.last_id
        self.watcher = CommitWatcher()
        self.watcher.visible_id = self.last_id
        self.topics = TopicReader(log, None, self.watcher, stopping=asyncio.Event())
        self.counts = counts.Counts(SimpleNamespace(reader=None, topics=self.topics))

    async def count(self, aggregation, where=(), *, topic=None, name=None, log_id="a", **given):
        selection = Selection(
            topic and TopicFilter.parse(topic),
            search=SearchFilter(where=where) if where else None,
            hides_other_topics=name is not None,
            token_name=name,
        )
        query = CountQuery(log_id, selection, aggregation)
        first = given.get("first", 1)
        return await self.counts.count(query, first, self.last_id, within_s=given.get("within_s"))


@pytest.fixture
def new_log(tmp_path_factory):
    with ExitStack() as stack:

        def create(messages, topics=None, segment_bytes_max=10**8):
            directory = str(tmp_path_factory.mktemp("log"))
            log = open_log(
                PosixFilesystem(), directory=directory, segment_bytes_max=segment_bytes_max
            )
            stack.enter_context(closing(log))
            return CountedLog(log, messages, topics or ["topic"] * len(messages))

        yield create


@pytest.fixture
def decoded(monkeypatch):
    """Return a function that tells how many messages were decoded since its last call."""
    values_at = Mock(wraps=block_columns.values_at)
    monkeypatch.setattr(block_columns, "values_at", values_at)

    def count():
        total = sum(len(call.args[1]) for call in values_at.call_args_list)
        values_at.reset_mock()
        return total

    return count


def events(count):
    return [json.dumps({"n": n, "kind": f"k{n % 3}", "at": 1774738800 + n}) for n in range(count)]


def where(*texts):
    return parse_conditions(texts)


TOTAL = Aggregation(Grouping())
BY_KIND = Aggregation(Grouping("kind"))

PATHS = ("a", "a", "a", "b", "a.b", "a.0", "@timestamp", "@original.a")
TESTS = (
    *("=1", "=1e0", "!=1", '="1"', "=true", "=null", "=100", "=x", "!=x", "=NaN", "=0", "=é"),
    *("=-0", "=1e9999", "=12,400.00", "!=12,400.00", "={}", "^=x", "!^=x", "^=", "^=1", "^=-"),
    *("^=0", "^=N", "^={", ">=1", "<100", "<=0", ">0", ">9007199254740992", "<1e9999", ">x"),
    *(">=2026", "<20260329", ">=1774738800", "=2026-03-29", "!=2026-03-29", "=2026-03"),
    *(">=2026-03-29", "<2026-03-29", "<=2026-03-28T23:00:00Z", ">2026-03-29T00:00+01:00"),
    *("<2026-03-28T20:00-08:00", ">=2026-03-29T00:00+08:00", "=2026-03-29 Asia/Tokyo"),
    *("=2026-03-28T23:00:00Z", "<2026-03-29 00:30"),
)
LISTS = (("x", "1", "null"), ("2026-03-28", "2027-01-01"), ("2026-03-29", "xy"))


def random_conditions(random):
    texts = [random.choice(PATHS) + random.choice(TESTS) for _ in range(random.choice([1, 1, 2]))]
    if random.random() < 0.1:
        texts = [f"a|={value}" for value in random.choice(LISTS)]
    zone = random.choice([None, parse_zone("Europe/Berlin"), parse_zone("-08:00")])
    return parse_conditions(texts, syntax=random.choice(["lenient", "strict"]), zone=zone)


@pytest.mark.parametrize("seed", slow_except(range(6), 0))
async def test_columns_select_the_entries_that_the_exact_matcher_does(new_log, monkeypatch, seed):
    monkeypatch.setattr(counts, "BLOCK_ENTRIES", 300)
    if seed % 2:  # Columns overflow and are evicted, and a sample chooses the search more often.
        monkeypatch.setattr(block_columns, "VALUE_BYTES_MAX", 4000)
        monkeypatch.setattr(count_cache, "COLUMN_BYTES_MAX", 20_000)
        monkeypatch.setattr(block_count, "RARE_SPACING", 16)
    if seed % 3 == 1:
        monkeypatch.setattr(block_count, "ENTRIES_PER_YIELD", 50)
        monkeypatch.setattr(block_plan.BlockPlan, "_is_yielding", lambda _: True)
    random = Random(seed)
    messages = odd_messages(random, 500)
    topics = [f"{random.choice('aab')}/{number}" for number in range(len(messages))]
    log = new_log(messages, topics, segment_bytes_max=100_000)
    per_topic = Aggregation(Grouping(per="topic"))
    nonempty_count = 0
    for _ in range(150):
        conditions = random_conditions(random)
        prefix = random.choice(["", "", "a/", "b/", "a/1"])
        first = random.choice([1, 1, random.randrange(1, len(messages))])
        count = partial(log.count, where=conditions, topic=f"{prefix}*", first=first)
        if random.random() < 0.5:
            await count(TOTAL)  # The next count finds the selected entries in the cache.
        tally, _ = await count(per_topic)
        expected = {
            topic: 1
            for topic, message in zip(topics[first - 1 :], messages[first - 1 :], strict=True)
            if topic.startswith(prefix) and has_fields(message, conditions)
        }
        assert tally.groups.counts == expected, conditions
        nonempty_count += bool(expected)
    assert nonempty_count > 75


async def test_count_with_new_filters_decodes_no_message_again(new_log, decoded):
    log = new_log(events(1000))
    sums = Aggregation(Grouping("at", "hour"), "kind", "n")
    await log.count(sums, where("kind=k0", "n>=0", "at>=2026-01-01"))
    assert decoded() == 1000
    tally, _ = await log.count(sums, where("kind=k1", "n>=500", "at<2026-03-28T23:10:00Z"))
    assert (tally.sum, decoded()) == (sum(range(502, 600, 3)), 0)


async def test_counts_with_the_same_filters_search_once(new_log, monkeypatch):
    log = new_log(events(1000))
    rare = where("n=500")
    await log.count(TOTAL, rare, name="acme")
    scan = Mock(wraps=log.topics.scan)
    monkeypatch.setattr(log.topics, "scan", scan)
    tally, _ = await log.count(BY_KIND, rare, name="acme")
    assert (tally.groups.counts, scan.called) == ({"k2": 1}, False)
    await log.count(BY_KIND, rare, name="globex")
    assert scan.called


async def test_other_name_and_other_log_find_nothing_in_the_cache(new_log, decoded):
    log = new_log(events(100))
    for owner in ({"name": "acme"}, {"name": "globex"}, {"name": "acme", "log_id": "b"}):
        await log.count(BY_KIND, topic="topic", **owner)
        assert decoded() == 100


async def test_count_decodes_only_its_own_topic_and_the_matches_of_a_rare_value(new_log, decoded):
    log = new_log(events(2000), ["small", *["large"] * 19] * 100)
    await log.count(BY_KIND, where("n>=0"), topic="small")
    assert decoded() == 100
    tally, _ = await log.count(BY_KIND, where("n=1001"))
    assert tally.groups.counts == {"k2": 1}
    assert decoded() <= block_count.SAMPLE_ENTRIES + 1


async def test_rare_value_is_left_to_a_search_also_in_short_segments(new_log, decoded):
    log = new_log(events(2000), segment_bytes_max=5000)
    for number in (1001, 1002):
        tally, _ = await log.count(TOTAL, where(f"n={number}"))
        assert tally.total == 1
        assert decoded() < 2 * block_count.SAMPLE_ENTRIES


async def test_blocks_outside_a_range_of_times_are_not_decoded(new_log, decoded, monkeypatch):
    monkeypatch.setattr(counts, "BLOCK_ENTRIES", 1000)
    log = new_log(events(4000))
    tally, _ = await log.count(BY_KIND, where("at>=2026-03-29T00:00:00Z"))
    assert tally.total == 400
    assert decoded() <= 1000 + 4 * block_count.SAMPLE_ENTRIES  # One block, and a sample of each.


async def test_values_too_long_for_a_column_are_counted(new_log):
    traces = [f"{n % 700} {'frame ' * 200}" for n in range(1500)]
    log = new_log([json.dumps({"trace": trace}) for trace in traces])
    for prefix in ("1", "2"):
        tally, _ = await log.count(Aggregation(Grouping("trace")), where(f"trace!^={prefix}"))
        assert tally.groups.counts == Counter(one for one in traces if one[0] != prefix)


async def test_only_a_selected_entry_fails_a_sum_however_much_is_cached(new_log):
    messages = events(100)
    messages[40] = '{"n":"forty","kind":"bad"}'
    messages[70] = '{"n":[1,2],"kind":"worse"}'
    log = new_log(messages)
    total = Aggregation(Grouping(), sum_path="n")
    for _ in range(2):
        for conditions, entry_id in (((), 41), (where("kind!=bad"), 71)):
            with pytest.raises(UnsummableError) as failure:
                await log.count(total, conditions)
            assert failure.value.entry_id == entry_id
        tally, _ = await log.count(total, where("kind^=k"))
        assert tally.sum == sum(range(100)) - 40 - 70


@pytest.mark.parametrize("other_message", ["", json.dumps({"n": "x" * 20_000})], ids=len)
async def test_page_ends_at_the_first_own_entry_that_does_not_fit(
    new_log, monkeypatch, other_message
):
    monkeypatch.setattr(tallies, "GROUPS_MAX", 70)
    messages = [message for own in events(200) for message in (own, other_message)]
    log = new_log(messages, ["own", "other"] * 200)
    by_number = Aggregation(Grouping("n"))
    for _ in range(2):
        pages = []
        next_id = 1
        while next_id <= log.last_id:
            tally, next_id = await log.count(
                by_number, topic="own", name="acme", first=next_id, within_s=300
            )
            pages.append((tally.total, next_id))
        assert pages == [(70, 141), (70, 281), (60, 401)]
        with pytest.raises(tallies.TooManyGroupsError):
            await log.count(by_number, topic="own", name="acme")


async def test_entry_with_too_many_values_ends_a_page_and_is_named_by_the_next(
    new_log, monkeypatch
):
    monkeypatch.setattr(tallies, "GROUPS_MAX", 5)
    log = new_log(['{"n":1}', '{"n":[1,2,3,4,5,6]}', '{"n":1}'])
    by_number = Aggregation(Grouping("n"))
    _, next_id = await log.count(by_number, within_s=300)
    with pytest.raises(tallies.TooManyGroupsError) as caught:
        await log.count(by_number, first=next_id, within_s=300)
    assert caught.value.entry_id == next_id == 2


async def test_arrays_on_both_levels_are_added_in_short_steps(new_log, monkeypatch):
    monkeypatch.setattr(tallies, "COMBINATIONS_PER_PART", 18)
    tally_of = Mock(wraps=tallies._tally_of)
    monkeypatch.setattr(tallies, "_tally_of", tally_of)
    log = new_log(['{"n":[1,2,3]}'] * 21)
    tally, _ = await log.count(Aggregation(Grouping("n"), "n"))
    assert list(tally.inner_groups.counts.values()) == [21] * 9
    assert max(call.args[0].count for call in tally_of.call_args_list) == 2


@pytest.mark.parametrize(("per", "length_s"), [("second", 1), ("minute", 60), ("hour", 3600)])
@pytest.mark.parametrize(("topic", "spacing"), [(None, 1), ("even", 2), ("rare", 100)])
async def test_intervals_of_storage_are_those_of_each_batch(new_log, per, length_s, topic, spacing):
    topics = [topic if topic and n % spacing == 0 else "other" for n in range(6000)]
    log = new_log(["text"] * len(topics), topics)
    tally, _ = await log.count(Aggregation(Grouping(per=per)), topic=topic)
    times_ms = [TIME_MS + n // BATCH_ENTRIES * BATCH_SPACING_MS for n in range(0, 6000, spacing)]
    assert tally.groups.counts == Counter(ms // 1000 // length_s * length_s for ms in times_ms)
