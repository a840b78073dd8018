"""Reads and searches of a log with mixed batches and escapes, compared with Python's `json`."""

import json
from dataclasses import dataclass
from random import Random

import pytest

from replog.core.errors import DamagedLogError
from replog.query.field_conditions import FieldCondition
from replog.query.topic_filter import MATCH_ALL_FILTER, TopicFilter
from replog.storage.format.entry_metadata import MetadataFields
from replog.storage.format.lines import entry_prefix
from replog.storage.search import search
from replog.storage.search.field_table import search_terms
from replog.storage.search.search import SearchFilter, check_candidates, scan
from tests.storage.logs import SEGMENTS, append, build_field_index, files_of, new_log
from tests.support.variants import slow_except

SEEDS = slow_except(range(4), 0)
BATCH_SIZES = [1] * 80 + [2, 3, 5, 20, 40] * 5 + [100] * 2 + [400]
ALPHABETS = ["abcxyz", "0123456789", "üßŁ日😀", '"\\/', "\n\t\b\0\x1f", " ,:{}[].", "u0"]
SHORT_ESCAPES = {'"': '\\"', "\\": "\\\\", "/": "\\/", "\b": "\\b", "\n": "\\n", "\t": "\\t"}
TOPICS = [None, 't"', *(f"t{number}" for number in range(60))]
FIELDS = MetadataFields(topic=True, by=True)


def unicode_escape(character):
    digits = character.encode("utf-16-be").hex()
    return "".join("\\u" + digits[start : start + 4] for start in range(0, len(digits), 4))


def escapes_of(character):
    lower = unicode_escape(character)
    upper = lower.upper().replace("U", "u")
    return [lower, upper, SHORT_ESCAPES.get(character, lower)]


def random_document(random):
    """Return an object with the field `v`, in which none, one or all characters are escaped."""
    alphabet = "".join(random.sample(ALPHABETS, random.randint(1, 2)))
    value = random.choices(alphabet, k=random.randint(1, 6))
    escaped = random.choice([(), [random.randrange(len(value))], range(len(value))])
    spellings = [json.dumps(character, ensure_ascii=False)[1:-1] for character in value]
    for position in escaped:
        spellings[position] = random.choice(escapes_of(value[position]))
    key = random.choice(["v", unicode_escape("v")])
    return f'{{"{key}": "{"".join(spellings)}"}}'


def random_messages(random, count):
    """Most messages have no escape, which would hide a fault in the test for another one's."""
    usual_length = random.choice([10, 300, 1000])
    for _ in range(count):
        length = random.choices([usual_length, 3000, 20_000, 140_000], [970, 20, 9, 1])[0]
        is_rare = random.random() < min(0.5, 2 / count)
        yield random_document(random) if is_rare else json.dumps({"v": "often", "p": "P" * length})


@dataclass
class Sample:
    disk: object
    log: object
    entries: list[dict]

    def at(self, ids):
        return [self.entries[entry_id - 1] for entry_id in ids]


def new_sample(random):
    disk, log = new_log(segment_bytes_max=500_000)
    entries = []
    for size in random.sample(BATCH_SIZES, len(BATCH_SIZES)):
        batch = []
        topics = {}
        for entry_id, message in enumerate(random_messages(random, size), len(entries) + 1):
            batch.append({"id": entry_id, "message": message, "by": random.choice(["ada", "ben"])})
            if topic := random.choice(TOPICS):
                batch[-1]["topic"] = topic
                topics.setdefault(topic, []).append(entry_id)
        authors = tuple((entry["id"], entry["by"]) for entry in batch)
        append(log, *(entry["message"] for entry in batch), topics=topics, authors=authors)
        entries += batch
    log.sync()
    return Sample(disk, log, entries)


def parse(lines):
    return [json.loads(line) for line in lines.split(b"\n")[:-1]]


def read_all(log, topic, ids):
    entries = []
    while unread := ids[len(entries) :]:
        entries += parse(log.metadata.lines(topic, unread, FIELDS)[0])
    return entries


def equal_to(value):
    return SearchFilter(where=(FieldCondition("v", value),))


def search_ids(log, search_filter, first, last, *, among=None, is_yielding=False):
    """Search as a node does: through the field index where it exists, and otherwise by a scan."""
    terms = search_terms(search_filter.where, None)
    found = []
    while first <= last:
        candidates = log.fields.candidates(terms, first, last)
        stop = candidates.covered[-1]
        if candidates.ids is None:
            remaining = among and [entry_id for entry_id in among if entry_id >= first]
            matches, lines = scan(
                log.segment_set, first, stop, search_filter, remaining, is_yielding=is_yielding
            )
        elif candidates.ids:
            matches, lines = check_candidates(
                log.metadata, first, stop, search_filter, candidates.ids
            )
        else:
            matches, lines = search.Matches(first, stop), b""
        assert [entry["id"] for entry in parse(lines)] == list(matches.ids)
        found += matches.ids
        first = matches.last + 1
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_reads_by_id_and_topic_return_the_appended_entries(seed):
    random = Random(seed)
    sample = new_sample(random)
    for topic in filter(None, TOPICS):
        entries = [entry for entry in sample.entries if entry.get("topic") == topic]
        ids = [entry["id"] for entry in entries]
        assert read_all(sample.log, TopicFilter.parse(topic), ids) == entries
    for first in random.sample(range(1, len(sample.entries) - 90), 300):
        ids = sorted({first + random.choice([0, 1, 7, 90]) for _ in range(3)})
        assert read_all(sample.log, MATCH_ALL_FILTER, ids) == sample.at(ids)


@pytest.mark.parametrize("has_index", [False, True], ids=["scan", "index"])
@pytest.mark.parametrize("seed", SEEDS)
def test_searches_find_the_entries_whose_decoded_value_is_equal(seed, has_index, monkeypatch):
    monkeypatch.setattr(search, "SCAN_BYTES", 30_000)
    monkeypatch.setattr(search, "YIELDING_SCAN_BYTES", 30_000)
    random = Random(seed)
    sample = new_sample(random)
    if has_index:
        assert build_field_index(sample.log) > 0
    values = {entry["id"]: json.loads(entry["message"])["v"] for entry in sample.entries}
    for value in ["often", *random.sample(sorted(set(values.values())), 40)]:
        first = random.choice([1, random.randint(1, len(values))])
        last = random.choice([len(values), random.randint(first, len(values))])
        ids = range(first, last + 1)
        among = None
        if not has_index and random.random() < 0.3:
            ids = among = sorted(random.sample(ids, len(ids) // 2 + 1))
        is_yielding = random.random() < 0.3
        found = search_ids(
            sample.log, equal_to(value), first, last, among=among, is_yielding=is_yielding
        )
        assert found == [entry_id for entry_id in ids if values[entry_id] == value], value


@pytest.mark.parametrize("character", '4aüŁ😀"\\/\n\t\b\0', ids=ascii)
def test_searches_find_a_value_whose_escape_is_the_only_one_in_the_log(character):
    for escape in escapes_of(character):
        _, log = new_log()
        append(log, f'{{"v":"q{escape}w"}}')
        assert search_ids(log, equal_to(f"q{character}w"), 1, 1) == [1], escape


@pytest.mark.parametrize("backslash", ["\\\\", "\\u005c"])
@pytest.mark.parametrize("character", "4aüŁ😀", ids=ascii)
def test_search_for_text_finds_an_escape_in_json_within_a_string(character, backslash):
    _, log = new_log()
    escape = unicode_escape(character).replace("\\", backslash)
    append(log, f'{{"v":"[\\"{character}{escape}\\"]"}}')
    matches, _ = scan(log.segment_set, 1, 1, SearchFilter(contains=2 * character))
    assert list(matches.ids) == [1]


@pytest.mark.parametrize("seed", SEEDS)
def test_short_read_is_right_or_declines_after_a_flipped_bit(seed):
    random = Random(seed)
    sample = new_sample(random)
    files = files_of(sample.disk)
    path = min(name for name in files if name.startswith(SEGMENTS))
    content = files[path]
    last_id = sample.log.segment_set.end_of_segment(1)
    outcomes = set()
    for _ in range(500):
        first = random.randint(1, last_id)
        ids = sorted({min(last_id, first + random.choice([0, 1, 7, 90])) for _ in range(3)})
        distance = random.randrange(random.choice([30, 3000, 70_000]))
        offset = min(len(content) - 1, content.index(entry_prefix(ids[0])) + distance)
        bit = random.randrange(8)
        sample.disk.flip_bit(path, offset, bit)
        lines, count = sample.log.metadata.try_lines(MATCH_ALL_FILTER, ids, FIELDS)
        sample.disk.flip_bit(path, offset, bit)
        assert parse(lines) == sample.at(ids[:count]), (ids, offset, bit)
        outcomes.add(count > 0)
    assert outcomes == {False, True}


@pytest.mark.parametrize(("first", "last"), [(1, 4), (2, 4), (2, 3)])
def test_scan_returns_each_match_of_a_batch_once_in_order_and_within_its_range(first, last):
    _, log = new_log()
    append(log, '{"v":"\\u0061"}', '{"v":"a","w":"\\u0061"}', '{"v":"\\u0061"}', '{"v":"a"}')
    assert search_ids(log, equal_to("a"), first, last) == list(range(first, last + 1))


def test_scan_returns_the_matches_before_a_flipped_bit_and_then_fails():
    disk, log = new_log()
    for _ in range(4):
        append(log, json.dumps({"v": "rare", "p": "P" * 1100}))
    log.sync()
    disk.flip_bit(f"{SEGMENTS}/{3:020}.ndjson", 500, 1)
    matches, _ = scan(log.segment_set, 1, 4, equal_to("rare"))
    assert (list(matches.ids), matches.last) == ([1, 2], 2)
    with pytest.raises(DamagedLogError):
        scan(log.segment_set, 3, 4, equal_to("rare"))


def test_scan_step_ends_once_its_few_matches_are_large(monkeypatch):
    monkeypatch.setattr(search, "SCAN_BYTES", 2000)
    _, log = new_log()
    for _ in range(4):
        append(log, json.dumps({"v": "rare", "p": "P" * 1100}))
    matches, _ = scan(log.segment_set, 1, 4, equal_to("rare"))
    assert (list(matches.ids), matches.last) == ([1, 2], 2)
