"""`replog get --backup`. tests/processes/test_bucket_backup.py has a real bucket."""

import errno
import json
import re
import shlex
import shutil
import tracemalloc
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from replog.core.types import GENESIS
from replog.storage.files import PosixFilesystem
from replog.storage.format.batches import encode_batch
from replog.storage.format.lines import encode_message, format_time, header_line
from replog.storage.format.trailers import TrailerFields
from replog.storage.node_state import DurableMark, MarksFile, encode_marks
from replog.tools.backup.offsets import REQUIRES_OFFSETS_LINE, OffsetSnapshot, encode_offsets
from replog.tools.backup.view import DirectoryView
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster
from tests.support.memory_bucket import URL, MemoryBucket
from tests.support.old_log import OldLog
from tests.support.variants import slow_except
from tests.support.waiting import wait_until

RELEASES = Path(__file__).parents[2] / "deploy" / "releases"
START_MS = 1_741_910_400_000
WORDS = ["Müller", "MÜLLER", 'a "quote"', "a/b", "two\nlines", "plain"]
TOPICS = ["order-1", "order-12", "usér", None]


@dataclass
class History:
    """The files of a backup, and the time of each entry by id."""

    objects: dict[str, bytes] = field(default_factory=dict)
    times: dict[int, str] = field(default_factory=dict)

    def write(self, directory):
        (directory / "segments").mkdir(parents=True)
        for key, data in self.objects.items():
            (directory / key).write_bytes(data)
        return directory


def key_of(first_id):
    return f"segments/{first_id:020}.ndjson"


def make_history(segments=6, *, steps_ms=(0, 0, 1, 500), log_id="ab" * 16, padding=0):
    """Return segments of five batches with two entries each. The cluster had trimmed 20 entries."""
    rng, history, head, time_ms = Random(1), History(), GENESIS, START_MS
    for first_id in range(1, 10 * segments, 10):
        data = b""
        for number in range(5):
            time_ms += rng.choice(steps_ms)
            ids, topics = [head.last_id + 1, head.last_id + 2], defaultdict(list)
            for entry_id in ids:
                history.times[entry_id] = format_time(time_ms).decode()
                if topic := rng.choice(TOPICS):
                    topics[topic].append(entry_id)
            words = {n: rng.choice(WORDS) + " " * padding for n in ids}
            texts = [json.dumps({"n": n, "w": w}) if n % 5 else w for n, w in words.items()]
            authors = tuple(zip(ids, rng.sample(["ann", "bob"], rng.randrange(3)), strict=False))
            batch = encode_batch(
                after=head,
                messages=[*map(encode_message, texts)],
                epoch=1,
                committed_id=head.last_id,
                time_ms=time_ms,
                fields=TrailerFields(topics=topics, authors=authors),
                seal=number == 4 and ids[1] < 10 * segments,
                header=b""
                if data
                else header_line(log_id, first_id, head.hash, topics_from=int(first_id > 1)),
            )
            data, head = data + batch.payload, batch.head
        history.objects[key_of(first_id)] = data
    history.objects["marks"] = (
        encode_marks(DurableMark(head, first_id, len(data))) + REQUIRES_OFFSETS_LINE
    )
    history.objects["consumers.json"] = encode_offsets(
        OffsetSnapshot(head.hash.hex(), time_ms, [], log_start=21)
    )
    return history


HISTORY = make_history()
SPREAD = make_history(steps_ms=[1000])
OTHER_LOG = make_history(log_id="cd" * 16)


@pytest.fixture
def bucket(monkeypatch):
    bucket = MemoryBucket()
    bucket.objects |= SPREAD.objects
    monkeypatch.setattr("replog.tools.backup.bucket.Bucket", lambda url: bucket)
    yield bucket
    assert {verb for verb, _ in bucket.requests} <= {"get", "list"}


def get(*options, backup=URL):
    return invoke("get", "--backup", backup, *options)


def outcome(result):
    """Return the exit code and the printed ids."""
    return result.exit_code, [int(line.split("\t")[0]) for line in result.stdout.splitlines()]


def ids(first, last):
    return [*range(first, last + 1)]


def run_suggestions(result):
    return [invoke(*shlex.split(line)) for line in re.findall(r"\n  replog (.*)", result.stderr)]


def corrupt(data, entry_id):
    return data.replace(b'{"id":%d,"message":"' % entry_id, b'{"id":%d,"message":"!' % entry_id)


def random_range(rng):
    since, until = sorted(rng.choices([*HISTORY.times.values()], k=2))
    since = rng.choice([since, since, since.replace("Z", "4Z"), "1960-01-01"])
    starts = [[], ["--since", since], ["--since", since], ["--from", rng.randint(1, 61)]]
    starts += [["--last", rng.randint(1, 30)]]
    limit = rng.choice([[], [], ["--limit", rng.randint(1, 20)]])
    return [*rng.choice(starts), *rng.choice([[], ["--until", until]]), *limit]


def random_filters_and_format(rng):
    filters = [
        ["--topic", rng.choice([*filter(None, TOPICS), "order-*", "*"])],
        ["--by", rng.choice(["ann", "bob"])],
        ["--contains", rng.choice([*WORDS, "order"]), *["--ignore-case"] * rng.randrange(2)],
        [
            "--words",
            f"{rng.choice(WORDS)} {rng.randrange(10)}",
            *["--ignore-case"] * rng.randrange(2),
        ],
        ["--where", rng.choice(["n>=20", "w=Müller", "w!=plain", "w^=a", "w!^=p", "n|=7"])],
    ]
    formats = ["", "--time", "--json", "-o json", "-o raw", "--exact", "-o csv --column w"]
    chosen = rng.sample(filters, rng.randrange(3))
    return [word for words in chosen for word in words] + rng.choice(formats).split()


@pytest.mark.parametrize("count", slow_except([30, 200], 30))
def test_random_selections_print_the_same_as_a_node(bucket, tmp_path, monkeypatch, count):
    monkeypatch.setattr("replog.tools.backup.search.SCAN_BYTES", 1000)
    monkeypatch.setattr("replog.tools.backup.search.KEPT_BYTES_MAX", 1000)
    bucket.objects |= HISTORY.objects
    rng, directory = Random(count), HISTORY.write(tmp_path / "backup")
    selections = [
        [17],
        [61],
        ["--from", "now"],
        ["--from", "5-00000000"],
        ["--since", "2025-W11-5"],
    ]
    selections += [random_range(rng) + random_filters_and_format(rng) for _ in range(count)]
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        assert invoke("restore", "--from", directory, cluster.master.data).exit_code == 0
        url = cluster.start_all().urls[0]
        wait_until(lambda: invoke("topics", "--url", url).exit_code == 0, "the topics are indexed")
        for options in selections:
            expected = invoke("get", *options, "--url", url)
            found = get(*options, backup=rng.choice([URL, directory, cluster.master.data]))
            assert (found.exit_code, found.stdout) == (expected.exit_code, expected.stdout), options


def test_excluded_prefix_keeps_other_values_and_messages_without_the_field(bucket):
    stored = [json.loads(line) for line in get("--json").stdout.splitlines()]
    kept = [one["id"] for one in stored if '"w": "M' not in one["message"]]
    assert 0 < len(kept) < len(stored)
    assert outcome(get("--where", "w!^=M")) == (0, kept)


def with_last_year(data, year):
    before, marker, after = data.rpartition(b'"time":"')
    return before + marker + year + after[4:]


HARMS = {
    "corrupt": lambda data, first: corrupt(data, first + 4),
    "delete": lambda data, first: None,
    "empty": lambda data, first: b"",
    "corrupt-header": lambda data, first: b"x" + data[1:],
    "cut": lambda data, first: data[:-100],
    "cut-at-batch": lambda data, first: data[: data.index(b'{"id":%d,' % (first + 6))],
    "earlier-time": lambda data, first: with_last_year(data, b"2001"),
    "later-time": lambda data, first: with_last_year(data, b"2099"),
    "other-log": lambda data, first: OTHER_LOG.objects[key_of(first)],
    "other-segment": lambda data, first: HISTORY.objects[key_of((first + 20) % 60)],
}


@pytest.mark.parametrize("harm", slow_except(HARMS, "corrupt"))
def test_damaged_segment_gives_the_same_output_or_exit_code_7(bucket, harm):
    rng = Random(harm)
    bucket.objects = HISTORY.objects.copy()
    expected = [
        (options, get(*options).stdout) for options in (random_range(rng) for _ in range(15))
    ]
    intact_lines, codes = set(get().stdout.splitlines()), set()
    for first in range(11 if harm == "delete" else 1, 60, 10):  # The oldest segment may expire.
        bucket.objects = HISTORY.objects.copy()
        if (data := HARMS[harm](bucket.objects.pop(key_of(first)), first)) is not None:
            bucket.objects[key_of(first)] = data
        assert get().exit_code == get("--last", 60).exit_code == 7, first
        for options, output in expected:
            result = get(*options)
            codes.add(result.exit_code)
            assert result.exit_code == 7 or result.stdout == output, (first, options)
            assert set(result.stdout.splitlines()) <= intact_lines
    assert codes == {0, 7}


@pytest.mark.parametrize("first", [1, 21, 51])
def test_segment_of_another_log_is_not_printed_even_if_it_has_the_whole_selection(bucket, first):
    bucket.objects[key_of(first)] = OTHER_LOG.objects[key_of(first)]
    assert outcome(get(first + 3)) == (7, [])


@pytest.mark.parametrize("bad_id", [1, 21, 25, 29, 55])
def test_suggested_command_continues_directly_after_the_corrupt_batch(bucket, bad_id):
    bucket.objects = {key: corrupt(data, bad_id) for key, data in bucket.objects.items()}
    result = get("--since", "2020-01-01", "--until", SPREAD.times[59], "--where", "n!=58")
    assert outcome(result) == (7, ids(1, bad_id - 1))
    assert f"entries {bad_id} to {bad_id + 1} " in result.stderr
    assert [*map(outcome, run_suggestions(result))] == [(0, ids(bad_id + 2, 57))]


def test_last_entries_stop_at_damage_and_the_suggested_commands_print_the_rest(bucket):
    del bucket.objects[key_of(41)]
    assert outcome(get("--last", 10)) == (0, ids(51, 60))
    assert outcome(result := get("--last", 15)) == (7, ids(51, 60))
    assert [*map(outcome, run_suggestions(result))] == [(7, [39, 40]), (0, ids(34, 38))]


def test_suggested_commands_for_the_last_entries_keep_the_start(bucket):
    del bucket.objects[key_of(41)]
    for start in (("--from", 37), ("--since", SPREAD.times[37])):
        assert outcome(result := get(*start, "--last", 19)) == (7, ids(51, 60))
        assert [*map(outcome, run_suggestions(result))] == [(7, [39, 40]), (0, [37, 38])]
    for start in (("--from", 45), ("--since", SPREAD.times[45])):
        assert outcome(result := get(*start, "--last", 19)) == (7, ids(51, 60))
        assert "no further intact entries" in result.stderr


def test_incomplete_json_array_is_not_closed(bucket):
    del bucket.objects[key_of(51)]
    assert get("-o", "json").stdout.endswith("}")


def test_expired_start_is_a_note_but_a_lost_start_is_damage(bucket):
    del bucket.objects[key_of(1)], bucket.objects[key_of(11)]
    assert outcome(result := get()) == (0, ids(21, 60))
    assert result.stderr.splitlines() == [
        f"the backup begins with entry 21 ({SPREAD.times[21]})",
        f"the backup ends with entry 60 ({SPREAD.times[60]})",
    ]
    assert get("--since", SPREAD.times[23], "--until", SPREAD.times[60]).stderr == ""
    assert get(5).exit_code == 3
    del bucket.objects[key_of(21)]
    assert outcome(result := get()) == (7, [])
    assert [*map(outcome, run_suggestions(result))] == [(0, ids(31, 60))]


@pytest.mark.parametrize("name", ["marks", "consumers.json"])
def test_lost_record_of_an_end_fails_like_verify_if_the_selection_reaches_it(bucket, name):
    del bucket.objects[key_of(1)], bucket.objects[name]
    assert outcome(result := get()) == (1, ids(11, 60))
    assert (invoke("verify", URL).exit_code, name in result.stderr) == (1, True)
    assert outcome(get(30)) == (0, [30])


def test_corrupt_record_of_the_start_is_damage_as_for_verify(bucket):
    bucket.objects["consumers.json"] = b"x"
    assert outcome(get()) == (0, ids(1, 60))
    del bucket.objects[key_of(1)]
    assert outcome(result := get()) == (invoke("verify", URL).exit_code, []) == (7, [])
    assert [*map(outcome, run_suggestions(result))] == [(0, ids(11, 60))]


def test_later_damage_does_not_hide_that_the_start_may_be_lost(bucket):
    del bucket.objects[key_of(1)], bucket.objects["consumers.json"], bucket.objects[key_of(31)]
    assert outcome(result := get()) == (7, ids(11, 30))
    assert "before 11 may have been lost" in result.stderr


def test_backup_without_any_segment_is_damaged(bucket):
    bucket.objects = {"marks": bucket.objects["marks"]}
    assert outcome(get()) == outcome(get("--last", 1)) == (7, [])


def test_archived_objects_are_named_and_do_not_block_a_later_period(bucket):
    bucket.archived = {key_of(11), key_of(21)}
    assert outcome(get("--since", SPREAD.times[35])) == (0, ids(35, 60))
    assert outcome(result := get()) == (1, ids(1, 10))
    assert f"{URL}/{key_of(11)} to {21:020}.ndjson" in result.stderr
    bucket.archived.clear()
    assert [*map(outcome, run_suggestions(result))] == [(0, ids(11, 60))]


def test_search_of_a_period_needs_only_the_archived_objects_of_that_period(bucket):
    bucket.archived = {key_of(11), key_of(21), key_of(31)}
    period = ("--since", SPREAD.times[23], "--until", SPREAD.times[27])
    assert "cannot tell which of them it needs" in get(*period).stderr
    bucket.archived.remove(key_of(21))
    assert outcome(get(*period)) == (0, ids(23, 26))


def test_unreadable_file_is_not_reported_as_damage(tmp_path, monkeypatch):
    open_file = DirectoryView.open

    def refuse(view, path, **options):
        if path.endswith(key_of(21)):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return open_file(view, path, **options)

    monkeypatch.setattr(DirectoryView, "open", refuse)
    assert outcome(result := get(backup=HISTORY.write(tmp_path))) == (1, ids(1, 20))
    assert f"{key_of(21)} cannot be read: Permission denied" in result.stderr


def test_period_costs_its_own_segments_and_few_small_reads(bucket, monkeypatch):
    history, download, whole = make_history(128, steps_ms=[1000], padding=2000), bucket.get, []

    def record(key, part=None):
        if part is None and key.startswith("segments/"):
            whole.append(key)
        return download(key, part)

    bucket.objects = history.objects
    monkeypatch.setattr(bucket, "get", record)
    period = ["--since", history.times[305], "--until", history.times[325]]
    assert outcome(get(*period)) == (0, ids(305, 324))
    assert sorted(whole) == [key_of(301), key_of(311), key_of(321)]
    assert len(bucket.requests) < 50
    whole.clear()
    assert (outcome(get("--limit", 1)), outcome(get("--last", 1))) == ((0, [1]), (0, [1280]))
    assert whole == [key_of(1), key_of(1271)]


@pytest.mark.parametrize("options", [["--contains", "absent"], ["--last", 999, "--limit", 1]])
def test_memory_holds_only_a_few_segments(tmp_path, monkeypatch, options):
    monkeypatch.setattr("replog.tools.backup.search.KEPT_BYTES_MAX", 100_000)
    make_history(60, padding=10_000).write(tmp_path)  # It has 6 MB.
    get(1, backup=tmp_path)  # The imports must not count.
    tracemalloc.start()
    try:
        assert get(*options, backup=tmp_path).exit_code == 0
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


def test_progress_counts_the_bytes_of_the_selection(tmp_path, monkeypatch):
    shown = []
    monkeypatch.setattr(
        "replog.common.printing.ProgressLine.show", lambda _, text: shown.append(text())
    )
    get("--from", 11, "--by", "nobody", backup=make_history(3, padding=100_000).write(tmp_path))
    assert shown == ["searched 0 of 2 MB", "searched 1 of 2 MB"]


def test_data_directory_ends_at_its_commit_mark_and_may_have_a_torn_tail(tmp_path):
    OldLog(entries=20, segments=2).write(tmp_path)
    with (tmp_path / key_of(11)).open("ab") as file:
        file.write(b'{"id":21,"mess')
    assert outcome(get(backup=tmp_path)) == (0, ids(1, 20))
    marks = MarksFile.create(PosixFilesystem(), str(tmp_path / "marks"))
    marks.store_commit_mark(18)
    marks.close()
    assert outcome(get("--last", 2, backup=tmp_path)) == (0, [17, 18])
    (tmp_path / "marks").unlink()
    assert outcome(get(backup=tmp_path)) == (1, [])


def test_plain_copy_of_segments_may_end_in_a_torn_batch_but_not_in_a_corrupt_one(tmp_path):
    shutil.copytree(HISTORY.write(tmp_path / "backup") / "segments", tmp_path / "segments")
    last = HISTORY.objects[key_of(51)]
    for data, code in ((last[:-100], 0), (corrupt(last, 60), 7)):
        (tmp_path / key_of(51)).write_bytes(data)
        assert outcome(get(backup=tmp_path)) == (code, ids(1, 58))


def test_archive_of_an_erasure_no_longer_has_the_escaped_text(bucket, tmp_path):
    _, found = outcome(get("--contains", "Müller"))
    archive = tmp_path / "archive"
    assert invoke("erase", URL, archive, *(f"--id={n}" for n in found)).exit_code == 0
    assert outcome(get("--contains", "Müller", backup=archive)) == (0, [])
    assert outcome(get("--where", "erased=true", backup=archive)) == (0, found)


@pytest.mark.parametrize(
    "path",
    sorted([*RELEASES.glob("*/backup"), *RELEASES.glob("*/data")]),
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_files_of_every_release_can_be_searched(path):
    expected = json.loads((path.parent / "entries.json").read_text())
    result = get("-o", "json", backup=path)
    assert result.exit_code == 0, result.stderr
    assert [entry["message"] for entry in json.loads(result.stdout)] == expected


def test_empty_result_blames_the_period_only_if_it_has_no_entries(bucket):
    assert "time of storage" in get("--until", "2015-01-01", "--where", "n=0").stderr
    assert "no matches: --where" in get("--since", "2015-01-01", "--where", "n=0").stderr


def test_empty_result_blames_the_topic_and_period_only_if_they_have_no_entries(bucket):
    options = ["--since", "2015-01-01", "--where", "n=0", "--topic"]
    for hint in ("time of storage", "no matches: --topic"):
        assert hint in get(*options, "imported").stderr
        assert hint not in get(*options, "order-1").stderr


def test_url_is_refused_as_an_option_and_ignored_in_the_environment(bucket, node):
    assert get("--url", node.url).exit_code == 2
    assert outcome(invoke("get", 1, "--backup", URL, env={"REPLOG_URL": node.url})) == (0, [1])
    assert node.requests == []


def test_parent_of_a_backup_gets_a_suggestion_that_can_be_searched(tmp_path):
    HISTORY.write(tmp_path / "backup")
    [suggested] = re.findall(r"did you mean (.*) \?", get(backup=tmp_path).stderr)
    assert outcome(get(1, backup=suggested)) == (0, [1])


def test_bad_input_is_refused_before_any_output(bucket, tmp_path):
    assert (get("--where", "$.n=1").exit_code, bucket.requests) == (2, [])
    for location, code in {"": 2, "gs://logs": 2, tmp_path / "absent": 1, __file__: 1}.items():
        assert outcome(get("-o", "json", backup=location)) == (code, [])


def test_period_includes_every_segment_of_its_first_millisecond(bucket):
    history = make_history(3, steps_ms=[0])
    bucket.objects = history.objects
    assert outcome(get("--since", history.times[1])) == (0, ids(1, 30))
    assert outcome(get("--until", history.times[1])) == (0, [])


def test_topic_does_not_include_another_topic_of_the_same_batch(bucket):
    entries = json.loads(get("--topic", "*", "-o", "json").stdout)
    for topic, name in (("order-1", "order-1"), ("us*", "usér")):
        expected = [entry["id"] for entry in entries if entry.get("topic") == name]
        assert expected
        assert outcome(get("--topic", topic)) == (0, expected)


def test_repeated_topic_selects_the_entries_of_any_of_them_once(bucket):
    entries = json.loads(get("--topic", "*", "-o", "json").stdout)
    expected = [entry["id"] for entry in entries if entry.get("topic") in {"order-1", "usér"}]
    assert outcome(get("--topic", "us*", "--topic", "order-1", "--topic", "usér")) == (0, expected)


def test_cursor_of_another_log_prints_nothing(bucket):
    assert outcome(get("--from", "5-00000000")) == (1, [])


def test_only_segment_is_not_printed_if_marks_has_another_hash(bucket):
    bucket.objects = make_history(1).objects
    bucket.objects[key_of(1)] = make_history(1, log_id="cd" * 16).objects[key_of(1)]
    assert outcome(get()) == (7, [])


def test_first_entry_of_a_lost_segment_is_damage_and_not_absent(bucket):
    del bucket.objects[key_of(21)]
    assert outcome(get(21)) == (7, [])


def test_gap_within_the_first_millisecond_of_a_period_is_damage(bucket):
    history = make_history(3, steps_ms=[0])
    bucket.objects = history.objects
    del bucket.objects[key_of(11)]
    assert outcome(get("--since", history.times[1])) == (7, ids(1, 10))


def test_corrupt_time_does_not_move_the_start_of_a_period(bucket):
    bucket.objects[key_of(21)] = with_last_year(bucket.objects[key_of(21)], b"2001")
    assert outcome(get("--since", SPREAD.times[15])) == (7, ids(15, 28))


def test_last_segment_of_another_log_is_not_printed_although_marks_is_lost(bucket):
    bucket.objects[key_of(51)] = OTHER_LOG.objects[key_of(51)]
    del bucket.objects["marks"]
    assert outcome(get(54)) == (7, [])
