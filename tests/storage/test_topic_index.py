"""The index of topics beside the log: it says what the trailers say, or that it cannot."""

import json
import sqlite3
from pathlib import Path
from random import Random

import pytest

from replog.core.errors import DamagedLogError, StorageError
from replog.core.membership import Members
from replog.core.types import EntryId
from replog.storage import topic_index as module
from replog.storage.backup import BackupRewriter, RestorePoint
from replog.storage.entry_metadata import TOPICS
from replog.storage.files import DataFiles, PosixFilesystem
from replog.storage.format import encode_message, parse_header
from replog.storage.topic_index import NAME, Topic, TopicsNotReadyError
from tests.storage.logs import LOG_ID, append, open_log
from tests.support import format1
from tests.support.small_log import Append, make, verify

Truth = dict[str, list[int]]


class Topical:
    """A log with topics on a real disk, where SQLite writes, and what was put into it."""

    def __init__(self, directory, *, segment_bytes_max=1100):
        self.directory, self.path = directory, directory / NAME
        self.size = segment_bytes_max
        self.truth = {}
        self.log = self.open()

    def open(self):
        self.log = open_log(
            PosixFilesystem(), directory=str(self.directory), segment_bytes_max=self.size
        )
        return self.log

    @property
    def headers(self):
        return [
            parse_header(path.read_bytes().partition(b"\n")[0] + b"\n") for path in self.segments
        ]

    @property
    def segments(self):
        return sorted(self.directory.glob("segments/*.ndjson"))

    def reopen(self):
        self.log.close()
        self.open()

    def put(self, *topics):
        """Append a batch, an entry for each topic."""
        first = self.log.head.last_id + 1
        its = {}
        for entry_id, topic in enumerate(topics, start=first):
            if topic is not None:
                its.setdefault(topic, []).append(EntryId(entry_id))
                self.truth.setdefault(topic, []).append(entry_id)
        append(self.log, *(f'no ,"topics":{{ {entry}' for entry in topics), topics=its)

    def fill(self, random, batches):
        names = ("order-1", "order-2", "stock", "ü", 'a"b\\', ":[", None, None)
        for _ in range(batches):
            self.put(*(random.choice(names) for _ in range(random.randint(1, 3))))

    def cut(self, last_id):
        """Cut off what stands behind an entry, which the index may have seen."""
        self.log.cut(self.log.around(EntryId(last_id))[0])
        self.truth = {
            name: [one for one in ids if one <= last_id] for name, ids in self.truth.items()
        }

    def trim(self):
        segments = self.log._contents.segments
        self.log.trim(segments[len(segments) // 2].start.head)

    def catch_up(self, last_id=None):
        last = self.log.head.last_id if last_id is None else EntryId(last_id)
        while not self.log.topics.advance(last):
            pass

    def check(self, last_id=None):
        """Hold all that the index tells up to an entry against what was put in."""
        index, first_id = self.log.topics, self.log.first_id
        last = self.log.head.last_id if last_id is None else last_id
        self.catch_up(last)
        truth = {
            topic: [one for one in ids if first_id <= one <= last]
            for topic, ids in self.truth.items()
        }
        listed = [Topic(name, len(ids), ids[-1]) for name, ids in sorted(truth.items()) if ids]
        assert index.names("", EntryId(last), after="", count=100) == listed
        by_count = index.busiest("order-", EntryId(last), count=2)
        orders = [one for one in listed if one.topic.startswith("order-")]
        assert by_count == sorted(orders, key=lambda one: (-one.count, one.topic))
        for topic, ids in truth.items():
            assert index.last_of(topic, EntryId(last)) == max(ids, default=0)
        by_prefix = {
            f"{prefix}*": sorted(
                one for name, ids in truth.items() if name.startswith(prefix) for one in ids
            )
            for prefix in ("order-", "order-1", "ü", 'a"', "none")
        }
        for topic, ids in (truth | by_prefix).items():
            assert index.ids(topic, EntryId(1), EntryId(last), count=10**6) == ids
            for at in range(0, len(ids), 7):
                assert index.ids(topic, ids[at], EntryId(last), count=3) == ids[at : at + 3]
                assert index.first_of_last(topic, at + 1, EntryId(last)) == ids[-at - 1]
                below = EntryId(ids[at] - 1)
                assert index.first_of_last(topic, 1, below) == max(ids[:at], default=0)


@pytest.fixture
def topical(tmp_path):
    return Topical(tmp_path)


@pytest.mark.parametrize("seed", range(6))
def test_the_index_says_what_the_trailers_say_whenever_it_is_asked(tmp_path, seed, monkeypatch):
    random = Random(seed)
    monkeypatch.setattr(module, "STEP_BYTES", random.choice((1, 500, 4000)))
    monkeypatch.setattr(module, "PIECE_TOPICS_MAX", random.choice((1, 3, 10**5)))
    monkeypatch.setattr(module, "LISTED_FROM_MEMORY_MAX", random.choice((0, 1000)))
    monkeypatch.setattr(module, "MERGED_IDS_MIN", (0, 256)[seed % 2])
    monkeypatch.setattr(module, "MERGED_PREFIXES_MAX", (16, 2)[seed % 3 == 0])
    topical = Topical(tmp_path)
    committed = 0
    for number in range(24):
        topical.fill(random, random.randint(1, 8))
        committed = random.choice((committed, topical.log.head.last_id))
        if committed >= topical.log.first_id:
            topical.check(committed)
        if number % 4 == 1:
            topical.reopen()
        if number % 8 == 3:
            topical.cut(committed)
        if number % 8 == 7:
            topical.trim()
    topical.check()
    topical.log.close()
    with pytest.raises(TopicsNotReadyError, match="closed"):
        topical.log.topics.advance(EntryId(1))


def test_only_committed_entries_are_indexed_and_conditions_see_the_others(topical):
    topical.put("a")
    topical.put("b", "a")
    topical.catch_up(1)
    assert topical.log.topics.names("", EntryId(1), after="", count=9) == [
        Topic("a", 1, EntryId(1))
    ]
    assert topical.log.topics.last_of("a", EntryId(3)) == 3
    assert topical.log.topics.last_of("c", EntryId(3)) == 0


def test_paging_through_a_prefix_merges_each_stored_piece_once(tmp_path, monkeypatch):
    topical = Topical(tmp_path, segment_bytes_max=20_000)
    for batch in range(10):
        topical.put(*(f"order-{batch}-{number}" for number in range(100)))
    topical.catch_up()
    merged, stored_ids = [], module._stored_ids
    monkeypatch.setattr(
        module, "_stored_ids", lambda *args: merged.append(args[2]) or stored_ids(*args)
    )
    for first in range(1, 1001, 10):
        ids = topical.log.topics.ids("order-*", first, 1000, count=10)
        assert ids == list(range(first, first + 10))
    assert len(merged) == len(set(merged)) > 1


# --- the trailer --------------------------------------------------------------------------------


def test_the_trailer_names_the_topics_behind_the_keys_and_entry_lines_do_not_change():
    given = {"keys": {0: "k"}, "topics": {"ü": (3,), "order-17": (0, 2), "Z": (1,)}}
    payload, _ = make([Append(("a", "b", "c", "d"), **given)])
    plain, _ = make([Append(("a", "b", "c", "d"))])
    said = '"keys":{"1":"k"},"topics":{"Z":[2],"order-17":[1,3],"ü":[4]},"prev"'
    assert said.encode() in payload
    assert payload.splitlines()[:5] == plain.splitlines()[:5]


def test_topics_that_no_writer_writes_so_are_ignored_and_break_nothing():
    lines = format1.header() + format1.entries(1, "a", "b")
    for written in (
        '{"a":[2,1]}',
        '{"a":[1],"b":[1]}',
        '{"a":[3]}',
        '{"a":[]}',
        '{"":[1]}',
        '{"a":["1"]}',
        '{"a":1}',
        '{"%s":[1]}' % ("x" * 256),
        '{"a":[1],"a":[2]}',
        "17",
    ):
        rest = f',"topics":{written}'
        made = format1.batch(lines, first=1, last=2, prev=bytes(32), rest=rest)
        [batch] = verify(made.payload).batches
        assert (batch.topics, batch.last_id) == ({}, 2), written


@pytest.mark.parametrize("name", ['a":[b', "a\\", '"', "ä"])
def test_a_topic_may_look_like_a_part_of_the_trailer(name):
    lines = format1.header() + format1.entries(1, "a", "b")
    rest = ',"topics":' + json.dumps({name: [1], "z": [2]}, separators=(",", ":"))
    made = format1.batch(lines, first=1, last=2, prev=bytes(32), rest=rest)
    [batch] = verify(made.payload).batches
    assert batch.topics == {name: (1,), "z": (2,)}


# --- the file ---------------------------------------------------------------------------------


def _other_tables(path):
    path.unlink()
    with sqlite3.connect(path) as database:
        database.execute("CREATE TABLE pieces (something)")


@pytest.mark.parametrize(
    "harm",
    [
        Path.unlink,
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(b"no database" * 1000),
        lambda path: path.write_bytes(path.read_bytes()[:5000]),
        _other_tables,
    ],
    ids=["missing", "empty", "garbage", "cut short", "other tables"],
)
def test_a_file_that_is_missing_or_damaged_is_made_anew(topical, harm):
    topical.fill(Random(1), 60)
    topical.check()
    topical.log.close()
    assert topical.path.exists()
    harm(topical.path)
    topical.open()
    for _ in range(2):  # once it may be told that it is not ready
        try:
            topical.check()
        except TopicsNotReadyError:
            continue
        break
    topical.check()


def test_the_file_of_another_log_is_made_anew(tmp_path):
    one, other = Topical(tmp_path / "one"), Topical(tmp_path / "other")
    for seed, topical in enumerate((one, other)):
        topical.fill(Random(seed), 60)
        topical.check()
        topical.log.close()
    other.path.replace(one.path)
    one.open()
    one.check()


def test_a_file_that_is_good_is_not_made_anew(topical):
    topical.fill(Random(1), 60)
    topical.check()
    topical.reopen()
    topical.log.topics.advance(EntryId(1))
    segments = topical.log._contents.segments
    assert all(each.verified.offset == 0 for each in segments[:-2])
    topical.check()


def test_nothing_before_the_first_entry_with_a_topic_is_read(topical):
    for _ in range(30):
        topical.put(None)
    topical.put(None, "a")
    topical.fill(Random(1), 40)
    since = [header.topics_from for header in topical.headers]
    assert set(since) == {0, 32}
    assert since == sorted(since)
    topical.reopen()
    topical.check()
    for each in topical.log._contents.segments:
        assert (each.verified.offset > 0) == (each.stop.head.last_id >= 32)


# --- logs that lose something -------------------------------------------------------------------


def test_segments_that_are_put_back_bring_their_topics_back(topical):
    topical.fill(Random(4), 60)
    topical.check()
    first = topical.segments[0].read_bytes()
    topical.segments[0].unlink()
    topical.log._contents.notice_removed()
    assert topical.log.first_id > 1
    topical.check()
    missing = topical.log.missing
    assert missing is not None
    topical.log.repair(missing, first)
    assert topical.log.first_id == 1
    topical.check()


def test_a_segment_that_an_empty_batch_sealed_is_a_piece_of_its_own(topical):
    log = topical.log
    log.seal_after_ms = 0
    for number in range(1, 6):
        topical.put("a", "b")
        topical.catch_up()
        append(log, members=Members(number, (), EntryId(1)))
        assert log._contents.segments[-1].is_sealed
        topical.check()
    log.trim(log._contents.segments[2].start.head)
    topical.check()
    topical.reopen()
    topical.check()


def test_a_log_made_from_a_backup_has_the_same_topics(tmp_path):
    old, new = Topical(tmp_path / "old"), Topical(tmp_path / "new")
    old.put(None)
    old.fill(Random(11), 60)
    old.log.close()
    disk = DataFiles(PosixFilesystem(), str(old.directory))
    for batches in BackupRewriter(disk, LOG_ID, LOG_ID, RestorePoint()).batches():
        new.log.append_batches([batches])
    new.truth = old.truth
    new.check()
    since = [header.topics_from for header in new.headers]
    assert since == [header.topics_from for header in old.headers]
    new.reopen()
    new.path.unlink()
    new.check()


def test_a_key_stands_for_messages_in_their_topics(topical):
    log = topical.log
    messages, ids = [encode_message("x"), encode_message("y")], [EntryId(1), EntryId(2)]
    append(log, "x", "y", keys=dict.fromkeys(ids, "k"), topics={"a": ids[:1]})
    for topics, is_same in [(("a", None), True), (("a", "a"), False), ((), False)]:
        found = log.keys.confirm(
            keys=["k", "k"], messages=messages, candidates=[ids[:1], ids[1:]], topics=topics
        )
        assert found == ((1, 2), is_same)


# --- entries --------------------------------------------------------------------------------------


def test_entries_are_shown_with_their_topic(topical):
    topical.put("a", None)
    topical.put('ü"', "a")
    lines, last_id = topical.log.lines_of("a", [EntryId(1), EntryId(4)])
    assert [json.loads(line) for line in lines.splitlines()] == [
        {"id": 1, "message": 'no ,"topics":{ a', "topic": "a"},
        {"id": 4, "message": 'no ,"topics":{ a', "topic": "a"},
    ]
    assert last_id == 4
    lines, last_id = topical.log.lines_with(EntryId(2), EntryId(3), TOPICS)
    assert [json.loads(line).get("topic") for line in lines.splitlines()] == [None, 'ü"']
    assert last_id == 3


def test_topics_whose_names_contain_each_other_are_told_apart(topical):
    names = ['b"', '"', 'a"b', "b", ',"b":[1]', '{"b', "topics", "keys", "1"]
    topical.put(*names)
    for entry_id, name in enumerate(names, start=1):
        for other in range(1, len(names) + 1):
            if other != entry_id:
                with pytest.raises(TopicsNotReadyError):
                    topical.log.lines_of(name, [EntryId(other)])
        lines, _ = topical.log.lines_of(name, [EntryId(entry_id)])
        assert json.loads(lines)["topic"] == name


def test_long_entries_come_a_few_at_a_time(topical):
    ids = [EntryId(one) for one in range(1, 6)]
    for one in ids:
        append(topical.log, "x" * 200_000, topics={"a": [one]})
    lines, last_id = topical.log.lines_of("a", ids)
    assert last_id == lines.count(b"\n") <= 2


def test_bytes_that_rot_after_they_were_verified_are_damage_or_are_read_again(topical):
    topical.put("a")
    topical.put("a")
    topical.check()
    [path] = topical.segments
    path.write_bytes(path.read_bytes().replace(b'{"a":', b'{"a\x00:'))
    with pytest.raises(StorageError):
        topical.log.lines_of("a", [EntryId(1)])
    assert topical.log.damage
    with pytest.raises(DamagedLogError):
        topical.log.lines_of("a", [EntryId(1)])
