"""`replog import` with real nodes: what it appends when it is repeated, changed or interrupted."""

import gzip
import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing

import pytest

from replog import Client
from replog.testing import free_ports
from replog.tools.importer.state import open_state
from replog.tools.outbox.sqlite import SqliteDatabase
from replog.tools.outbox.table import OutboxTable
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, clean_environment
from tests.support.commands import running
from tests.support.joined_cluster import JoinedCluster
from tests.support.launching import launch
from tests.support.prerequisites import MOUNTS
from tests.support.previous_release import extract_previous_release
from tests.support.skips import require
from tests.support.small_disk import small_disk
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S, wait_until

SMALL_LIMITS = ["--batch-entries-max", "10", "--message-bytes-max", "500"]


def events(start, stop):
    return [f'{{"n":{number},"note":"confidential"}}' for number in range(start, stop)]


class Importer:
    """Imports into a topic of its own."""

    def __init__(self, url, directory):
        self.url, self.directory, self.topic = url, directory, uuid.uuid4().hex
        self.state = directory / "state 100%?a=b"

    def write(self, name, messages):
        path = self.directory / name
        path.write_text("".join(f"{message}\n" for message in messages))
        return path

    def command(self, *arguments):
        has_topic = any(str(word).startswith(("--resume", "--topic")) for word in arguments)
        topic = () if has_topic else ("--topic", self.topic)
        return [*map(str, ["import", "--url", self.url, "--state", self.state, *topic, *arguments])]

    def run(self, *arguments, code=0, **options):
        result = invoke(*self.command(*arguments), **options)
        assert result.exit_code == code, result.output
        return result.output

    def interrupt(self, *arguments, number=signal.SIGTERM, first_row=11):
        """Stop an import after the log has stored a batch, which stays in the outbox."""
        delete = OutboxTable.delete

        def delete_or_stop(table, batch):
            if batch.rows[0].id == first_row:
                signal.raise_signal(number)
            delete(table, batch)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(OutboxTable, "delete", delete_or_stop)
            return self.run(*arguments, code=128 + number)

    def run_in_subprocess(self, *arguments, code=0, setup="", settings=None):
        """Run the command in a new process, after the Python statements `setup`."""
        program = f"{setup}\nfrom replog.__main__ import main\nmain()"
        done = subprocess.run(
            [sys.executable, "-c", program, *self.command(*arguments)],
            env=clean_environment(settings or {}),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done.stderr

    def stored(self):
        with Client(self.url) as client:
            return [entry.message for entry in client.read(topic=self.topic)]

    @property
    def state_has_messages(self):
        return any(b"confidential" in path.read_bytes() for path in self.state.iterdir())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("import")
    with ProcessCluster(directory, secondaries=1, master_options=SMALL_LIMITS) as cluster:
        yield cluster.start_all()


@pytest.fixture
def importer(cluster, tmp_path):
    return Importer(cluster.master.url, tmp_path)


def test_import_appends_each_file_once_and_keeps_no_message(importer, tmp_path):
    first, second = importer.write("a", events(0, 25)), importer.write("b", events(25, 30))
    summary, search = importer.run(first).split(" Try: ")
    assert summary == "Imported 25 entries."
    assert events(24, 25)[0] in invoke(*shlex.split(search)[1:]).stdout
    assert "5 entries; 25 had already" in importer.run(first, second, second)
    (tmp_path / "a.gz").write_bytes(gzip.compress(first.read_bytes()))
    assert "0 entries; 30 had already" in importer.run(tmp_path / "a.gz", second)
    assert "0 entries; 5 had already" in importer.run(second, "--dry-run")
    assert importer.stored() == events(0, 30)
    assert not importer.state_has_messages
    assert not any(p.stat().st_mode & 0o077 for p in (importer.state, *importer.state.iterdir()))


@pytest.mark.parametrize("bad", ["{", json.dumps({"a": "x" * 500})], ids=["cut off", "oversized"])
def test_bad_record_in_the_last_file_stores_nothing(importer, bad):
    files = importer.write("a", events(0, 25)), importer.write("b", ["{}", bad])
    assert f"{files[1]}, line 2: " in importer.run(*files, code=2)
    assert importer.stored() == []
    assert not importer.state_has_messages
    importer.run(files[0], importer.write("b", ["{}"]))
    assert importer.stored() == [*events(0, 25), "{}"]


def test_changed_content_or_options_need_a_flag_that_is_safe_to_repeat(importer):
    importer.run(path := importer.write("a", events(0, 2)))
    assert "options have changed" in importer.run(path, "--format", "lines", code=2)
    assert "file has changed" in importer.run(importer.write("a", events(0, 3)), code=2)
    importer.run(path, "--accept-changes")
    importer.run(path, "--accept-changes")
    assert importer.stored() == events(0, 2) + events(0, 3)


def test_newer_export_under_another_name_is_refused(importer):
    old, new = importer.write("a", events(0, 2)), importer.write("b", events(0, 3))
    importer.run(old, new, code=2)
    importer.run(old)
    assert "--accept-changes" in importer.run(new, code=2)
    assert importer.stored() == events(0, 2)


def statement(*days):
    return ["date,amount", *(f'{day:02}.03.2026,"{day}.000,50"' for day in days)]


def stored_days(importer):
    return [int(json.loads(message)["date"][-2:]) for message in importer.stored()]


def test_overlapping_download_is_refused_until_only_its_new_records_are_asked_for(importer):
    importer.run(importer.write("a.csv", statement(1, 2, 3, 3, 5, 6)))
    second = importer.write("b.csv", statement(9, 6, 4, 3, 3, 3, 7))
    assert re.search("3 of its 7 records .*a.csv.*--only-new", importer.run(second, code=2))
    assert not importer.run(second, "--dry-run", code=2).count("would import")
    assert "4 entries; 3 had already" in importer.run(second, "--only-new", "--dry-run")
    assert "4 entries; 3 had already" in importer.run(second, "--only-new")
    assert "0 entries; 7 had already" in importer.run(second)
    assert "0 entries; 2 had" in importer.run(
        importer.write("c.csv", statement(7, 1)), "--only-new"
    )
    assert stored_days(importer) == [1, 2, 3, 3, 5, 6, 9, 4, 3, 7]


def test_next_download_under_the_same_name_is_told_to_use_only_new(importer):
    importer.run(importer.write("a.csv", statement(1, 2)))
    path = importer.write("a.csv", statement(3, 4))
    assert re.search("has changed.*--only-new", importer.run(path, code=2))
    importer.run(path, "--only-new")
    assert stored_days(importer) == [1, 2, 3, 4]


def test_files_of_one_command_are_compared_and_continue_after_an_interruption(importer):
    files = [importer.write(f"{n}.csv", statement(*range(n, n + 15))) for n in (1, 8, 14)]
    assert "8 of its 15 records" in importer.run(*files, code=2)
    importer.interrupt(*files, "--only-new")
    importer.run(*files, "--only-new")
    assert stored_days(importer) == list(range(1, 29))


def test_growing_file_without_dates_adds_only_its_new_records(importer):
    lines = []
    for added in ("a", "a", "bab", "ab"):
        lines += [f'{{"door":"{door}"}}' for door in added]
        importer.run(importer.write("doors", lines), "--only-new")
        assert importer.stored() == lines


def test_state_keeps_one_hash_for_each_record_of_a_growing_file(importer):
    for start, stop in ((5, 8), (5, 10), (2, 10), (0, 10)):
        importer.run(importer.write("a", events(start, stop)), "--only-new")
    assert "2 of its 2 records" in importer.run(importer.write("b", events(5, 7)), code=2)
    assert sorted(importer.stored()) == events(0, 10)
    [database] = importer.state.glob("*.db")
    with open_state(database, on_wait=pytest.fail) as state:
        assert [file.count for file in state.hashes().values()] == [0, 0, 0, 10]


def test_equal_records_are_no_overlap_without_a_date_or_in_another_topic(importer):
    importer.run(importer.write("a.csv", ["who,what", "ann,in", "bob,in", "ann,out"]))
    importer.run(importer.write("b.csv", ["who,what", "ann,in", "cy,in", "ann,out"]))
    importer.run(importer.write("c.csv", statement(1, 2)), "--topic", f"{importer.topic}-other")
    importer.run(importer.write("d.csv", statement(1, 2, 3)))
    assert len(importer.stored()) == 9


def test_overlap_is_found_although_the_columns_are_rearranged(importer):
    importer.run(importer.write("a.csv", ["at,who", "2026-03-01,ann"]))
    newer = importer.write("b.csv", ["who;note;at", "bob;x;2026-03-02", "ann;;2026-03-01"])
    assert "1 of its 2 records" in importer.run(newer, code=2)


def test_only_new_does_not_trust_an_abandoned_import(importer):
    importer.interrupt(importer.write("a", events(0, 35)))
    importer.run("--abandon")
    assert "abandoned" in importer.run(importer.write("b", events(5, 40)), "--only-new", code=2)
    assert importer.stored() == events(0, 20)


def test_spelling_option_for_a_new_file_leaves_the_imported_ones_alone(importer):
    first = importer.write("a.csv", ["id,sum", "1,$5"])
    second = importer.write("b.csv", ["id,sum", '2,"12,400"'])
    importer.run(first)
    assert "--decimal" in importer.run(first, second, code=2)
    assert "1 entry; 1 had already" in importer.run(first, second, "--decimal", ".")
    importer.run(first, "--text", "sum", "--accept-changes")
    assert [json.loads(message)["sum"] for message in importer.stored()] == ["5", "12400", "$5"]


def test_state_of_1_13_0_prevents_repeats(importer):
    release = {"PYTHONPATH": str(extract_previous_release("1.13.0"))}
    first = importer.write("a.csv", statement(3, 4, 5))
    importer.run_in_subprocess(first, settings=release)
    assert "0 entries; 3 had already" in importer.run(first)
    sliding = importer.write("b.csv", statement(4, 5, 6))
    for options in ([], ["--only-new"], ["--format", "csv"]):
        assert "first and the last record" in importer.run(sliding, *options, code=2)
    importer.run(sliding, "--topic", f"{importer.topic}-other", "--dry-run")
    grown = importer.write("a.csv", statement(2, 3, 4, 5, 6))
    assert "3 of its 5 records" in importer.run(grown, code=2)
    assert "2 entries; 3 had already" in importer.run(grown, "--only-new")
    assert len(importer.stored()) == 5


def test_refused_first_request_leaves_no_import_unless_it_was_sent_before(importer):
    path = importer.write("a", events(0, 35))
    assert "appended nothing" in importer.run(path, "-w", "5", "--topic", "wrong", code=1)
    assert not importer.state_has_messages
    importer.interrupt(path, first_row=1)
    assert "confirmed 0 of 35" in importer.run(path, "-w", "5", code=1)
    importer.run(path)
    assert importer.stored() == events(0, 35)


def test_refused_resume_keeps_records_that_were_never_sent(importer):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OutboxTable, "claim", lambda *_: signal.raise_signal(signal.SIGTERM))
        importer.run("-", stdin="\n".join(events(0, 3)), code=143)
    importer.run("--resume", "-w", "5", code=1)
    importer.run("--resume")
    assert importer.stored() == events(0, 3)


def test_pipe_is_recognised_by_its_content_and_refused_if_it_has_grown_or_is_empty(importer):
    for start, stop, code in [(1, 3, 0), (1, 3, 0), (1, 4, 2), (0, 3, 2), (0, 0, 2), (3, 5, 0)]:
        importer.run("-", stdin="\n".join(events(start, stop)), code=code)
    assert importer.stored() == events(1, 5)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_import_continues_without_duplicates(importer, number):
    path = importer.write("a", events(0, 35))
    assert "confirmed 10 of 35" in importer.interrupt(path, number=number)
    assert importer.stored() == events(0, 20)
    importer.run(path, importer.write("b", events(35, 40)))
    assert importer.stored() == events(0, 40)


def test_unfinished_import_blocks_a_changed_one_and_resumes_without_its_file(importer):
    importer.interrupt(importer.write("a", events(0, 35)))
    assert "--resume" in importer.run(importer.write("a", ["{}"]), "--accept-changes", code=2)
    importer.run("--resume")
    importer.run("--resume", code=3)
    assert importer.stored() == events(0, 35)


def test_abandoning_remembers_which_files_may_be_in_the_log(importer):
    done, sent, unsent = (importer.write(str(n), events(n, n + 10)) for n in (0, 10, 20))
    importer.interrupt(done, sent, unsent)
    assert importer.state_has_messages
    assert "first 10 of 30 records, and the next 10" in importer.run("--abandon")
    assert not importer.state_has_messages
    assert "abandoned" in importer.run(sent, code=2)
    importer.run(done, unsent)
    assert importer.stored() == events(0, 30)


def test_failed_write_while_staging_stores_nothing_and_frees_the_space(importer):
    path = importer.write("a", [json.dumps({"a": "confidential" * 40})] * 8000)
    limit = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (10**6, 10**6))"
    assert "--state" in importer.run_in_subprocess(path, code=1, setup=limit)
    assert sum(file.stat().st_size for file in importer.state.iterdir()) < 300_000
    assert importer.stored() == []
    assert not importer.state_has_messages


@pytest.mark.parametrize("size", ["600k", "1100k"], ids=["too small", "no room for a journal"])
def test_full_disk_is_freed_and_the_import_succeeds_with_more_space(importer, size):
    require(MOUNTS)
    messages = [f'{{"a":"{"x" * 490}"}}'] * 1000
    path = importer.write("a", messages)
    with small_disk(importer.state, size=size) as disk:
        assert re.search(r"free some space.*\n.*appended nothing", importer.run(path, code=1))
        assert disk.size_bytes - disk.free_bytes < 300_000
        disk.resize("4m")
        importer.run(path)
    assert importer.stored() == messages


@pytest.mark.parametrize(
    ("pragma", "cause"), [("max_page_count = 1", "is full"), ("query_only = ON", "readonly")]
)
def test_only_a_full_disk_gets_the_advice_to_free_space(importer, monkeypatch, pragma, cause):
    execute_many = SqliteDatabase.execute_many

    def execute_with_fault(database, *arguments):
        database.execute(f"PRAGMA {pragma}")
        execute_many(database, *arguments)

    monkeypatch.setattr(SqliteDatabase, "execute_many", execute_with_fault)
    output = importer.run(importer.write("a", events(0, 5000)), code=1)
    assert cause in output
    assert ("free some space" in output) == (cause == "is full")


def test_adding_the_time_option_to_an_imported_file_needs_consent(importer):
    rows = ['{"at":"3/24/2024"}']
    importer.run(path := importer.write("a", rows), "--text", "at")
    for name in (path, importer.write("copy", rows), "-"):
        assert "--accept-changes" in importer.run(name, "--time", "at", stdin=rows[0], code=2)
    for _ in range(2):
        importer.run(path, "--time", "at", "--accept-changes")
    assert importer.stored() == [*rows, '{"@timestamp":"2024-03-24","at":"3/24/2024"}']


def test_time_option_makes_a_pipe_searchable_or_stores_nothing(importer):
    table = "at,old\n" + "3/4/2024 2:00 PM,NULL\n" * 500 + "3/24/2024 2:00 PM,{}\n"
    options = "-", "--time", "at", "--time-zone", "America/New_York"
    assert "line 503" in importer.run(*options, stdin=f"{table}never,\n", code=2)
    assert "501 entries" in importer.run(*options, stdin=table)
    with Client(importer.url) as client:
        [entry] = client.read(topic=importer.topic, where=["@timestamp>=2024-03-24T18:00Z"])
    assert json.loads(entry.message) == {
        "@timestamp": "2024-03-24T18:00:00Z",
        "at": "2024-03-24T14:00",
        "old": {},
        "@original": {"at": "3/24/2024 2:00 PM"},
    }


def test_newer_export_is_refused_although_its_columns_or_time_option_differ(importer):
    rows = ["at,old,", "2024-03-01,{},", "2024-03-02,x,", "2024-03-03,y,z"]
    importer.run(importer.write("a", rows[:2]))
    for options in ([], ["--time", "at"]):
        assert "--accept-changes" in importer.run(importer.write("b", rows), *options, code=2)


def test_output_of_get_is_recognised_as_envelopes(importer):
    importer.run(importer.write("a", events(0, 2)))
    for form in ("json", "jsonl"):
        saved = invoke("get", "-o", form, "--topic", importer.topic, "--url", importer.url).stdout
        assert "-o raw" in importer.run("-", "--dry-run", stdin=saved)


@pytest.mark.parametrize("resumes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_imports_of_1_5_0_count_and_continue_although_the_rules_have_changed(importer, resumes):
    tables = {
        "now nested": ["id,old,new", "1,{},[]", "2,NULL,[]"],
        "now without dashes": ["id,who", "--,---", "1,ann"],
        "now refused": ["| id | who |", "|----|-----|", "| 1  | ann |"],
        "unfinished": ["id,old", "0,NULL", *(f"{n},[]" for n in range(1, 25))],
    }
    paths = [importer.write(name, rows) for name, rows in tables.items()]
    release = {"PYTHONPATH": str(extract_previous_release("1.5.0"))}
    importer.run_in_subprocess(*paths[:3], settings=release)
    crash = "import os, replog.outbox.table as t; t.OutboxTable.delete = lambda *_: os._exit(9)"
    importer.run_in_subprocess(*paths, settings=release, setup=crash, code=9)
    assert len(importer.stored()) == 6 + 10

    importer.run(*(["--resume"] if resumes else paths))
    assert "0 entries; 31 had already" in importer.run(*paths)
    for name, row in {"now nested": "3,{},NULL", "now without dashes": "2,bob"}.items():
        newer = importer.write("newer", [*tables[name], row])
        assert "--accept-changes" in importer.run(newer, code=2)
    assert importer.stored()[7:] == [f'{{"id":"{n}","old":"[]"}}' for n in range(1, 25)]


def test_dry_run_needs_no_node_and_leaves_no_state(tmp_path):
    importer = Importer(f"http://127.0.0.1:{free_ports(1)[0]}", tmp_path)
    output = importer.run(importer.write("a", events(0, 30)), "--dry-run", "--topic", "{n}")
    assert "JSON Lines, 30 records" in output
    assert "10 other topics: 10 entries" in output
    assert not importer.state.exists()


@pytest.mark.parametrize(
    "option",
    [
        "--topic={a",
        "--topic=a*",
        "--encoding=base64",
        "--delimiter=ab",
        "--split=",
        "--resume",
        "--time=",
        "--time-zone=UTC",
        "--time-format=%Y%m%d",
        "--decimal=;",
    ],
)
def test_bad_option_is_refused_before_the_state_is_created(importer, option):
    assert option.partition("=")[0] in importer.run(importer.write("a", ["{}"]), option, code=2)
    assert not importer.state.exists()


def test_second_import_waits_for_the_first(importer):
    importer.run(importer.write("a", events(0, 1)))
    [database] = importer.state.glob("*.db")
    with ExitStack() as first:
        first.enter_context(open_state(database, on_wait=pytest.fail))
        with running(*importer.command(importer.write("b", events(1, 2)))) as second:
            assert "waiting" in second.stderr.readline()
            first.close()
            assert second.wait(DEADLINE_S) == 0
    assert importer.stored() == events(0, 2)


@pytest.mark.slow
def test_terminal_shows_the_progress_and_the_remaining_time(importer, tmp_path):
    arguments = importer.command(importer.write("a", events(0, 100_000)))
    progress = re.compile(r"appending 100000 entries: \d+%, .* left")
    command = shlex.join([sys.executable, "-m", "replog", *arguments])
    with closing(Terminal(command, tmp_path)) as terminal:
        terminal.read_until(progress.search)
    assert progress.search(terminal.shown)


def test_import_through_a_secondary_reaches_the_fixed_master(importer, cluster):
    importer.run(importer.write("a", events(0, 25)), "--url", cluster.url(S1))
    assert importer.stored() == events(0, 25)


def test_restored_log_keeps_its_imports_and_another_log_gets_its_own(importer, tmp_path):
    before, after = importer.write("a", events(0, 5)), importer.write("b", events(5, 9))
    importer.run(before)
    with ProcessCluster(tmp_path, secondaries=0) as other:
        importer.url = other.start_all().master.url
        importer.run(before)
        assert invoke("backup", tmp_path / "backup", "--url", importer.url).exit_code == 0
        importer.run(after)
        other.stop(MASTER)
        other.empty(MASTER)
        restored = invoke("restore", "--from", tmp_path / "backup", other.master.data)
        assert restored.exit_code == 0, restored.output
        other.start_all()
        assert "5 had already" in importer.run(before)
        assert "was restored" in importer.run(before, after, code=2)
        importer.run(before, after, "--accept-changes")
        assert importer.stored() == events(0, 9)


@pytest.fixture
def promotable(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0, master_options=SMALL_LIMITS) as cluster:
        yield cluster.start_all()


def promote(cluster, earlier_copy=None):
    """Restart the master with a take-over, which loses the entries that `earlier_copy` lacks."""
    cluster.stop(MASTER)
    if earlier_copy:
        shutil.rmtree(cluster.master.data)
        shutil.move(earlier_copy, cluster.master.data)
    (cluster.master.data / "take-over").touch()
    cluster.start_all()


def log_id(url):
    with Client(url) as client:
        return client.status().master.log_id


@pytest.mark.parametrize("is_first_writer", [True, False])
def test_import_continues_after_promotions_that_lost_nothing(promotable, tmp_path, is_first_writer):
    importer = Importer(promotable.master.url, tmp_path)
    first_id = log_id(importer.url)
    files = [importer.write("a", events(0, 45)), importer.write("b", events(45, 50))]
    for count, row in ((1, 11), (2, 31)):
        importer.interrupt(*files[:count], first_row=row)
        promote(promotable)
        if not is_first_writer:
            assert invoke("append", "other", "--url", importer.url).exit_code == 0
    assert "20 entries; 30 had already" in importer.run(*files, "--dry-run")
    importer.run(*files)
    assert log_id(importer.url) != first_id
    assert "0 entries; 50 had already" in importer.run(*files)
    importer.run(importer.write("b", events(45, 52)), "--only-new")
    assert importer.stored() == events(0, 52)
    assert not importer.state_has_messages


@pytest.mark.parametrize("others", [0, 30])
def test_import_does_not_continue_after_a_loss_of_its_entries(promotable, tmp_path, others):
    importer = Importer(promotable.master.url, tmp_path)
    path = importer.write("a", events(0, 45))
    importer.interrupt(path, first_row=1)
    promotable.master.copy_data(tmp_path / "copy")
    importer.interrupt(path, first_row=21)
    promote(promotable, tmp_path / "copy")
    with Client(importer.url) as client:
        for _ in range(others):
            client.append("other")
    assert "cannot continue" in importer.run(path, code=2 if others else 1)
    assert importer.stored() == events(0, 10)
    abandoned = importer.run("--abandon")
    assert "it is unknown how many" in abandoned
    assert "confirmed" not in abandoned
    importer.run(path, code=2)


def test_abandoning_counts_the_records_that_a_promotion_has_kept(promotable, tmp_path):
    importer = Importer(promotable.master.url, tmp_path)
    importer.interrupt(importer.write("a", events(0, 45)), first_row=21)
    promote(promotable)
    assert "confirmed the first 20 of 45 records" in importer.run("--abandon")


@pytest.mark.parametrize("is_lossy", [True, False])
def test_running_import_stops_only_if_a_promotion_loses_its_entries(
    promotable, tmp_path, monkeypatch, is_lossy
):
    importer = Importer(promotable.master.url, tmp_path)
    delete = OutboxTable.delete

    def delete_and_promote(table, batch):
        delete(table, batch)
        if batch.rows[0].id == 1:
            promotable.master.copy_data(tmp_path / "copy")
        if batch.rows[0].id == 11:
            promote(promotable, tmp_path / "copy" if is_lossy else None)

    monkeypatch.setattr(OutboxTable, "delete", delete_and_promote)
    output = importer.run(importer.write("a", events(0, 45)), code=int(is_lossy))
    assert ("cannot continue" in output) == is_lossy
    assert importer.stored() == (events(0, 10) + events(20, 30) if is_lossy else events(0, 45))


def test_import_continues_in_a_restored_log_that_has_its_entries(promotable, tmp_path):
    importer = Importer(promotable.master.url, tmp_path)
    importer.interrupt(path := importer.write("a", events(0, 35)))
    assert invoke("backup", tmp_path / "backup", "--url", importer.url).exit_code == 0
    promotable.stop(MASTER)
    promotable.empty(MASTER)
    assert invoke("restore", "--from", tmp_path / "backup", promotable.master.data).exit_code == 0
    promotable.start_all()
    importer.run(path)
    assert importer.stored() == events(0, 35)


def test_import_survives_a_refused_token_and_the_death_of_the_command_and_the_master(tmp_path):
    messages = [
        f'{{"org":"{"a" if n < 20 else "b"}","n":{n},"text":"{"x" * 100_000}"}}' for n in range(120)
    ]
    with JoinedCluster(tmp_path) as cluster, cluster.client() as client:
        importer = Importer(",".join(cluster.urls), tmp_path)
        importer.topic, path = "{org}/audit", importer.write("events", messages)
        limited = cluster.create_token("a", "append:a/")
        assert "refused row 21" in importer.run(path, env=limited, code=1)

        writer, master = cluster.create_token("writer", "append"), cluster.current_master()
        # With a frozen secondary, `-w all` holds the command between an append and its delete.
        frozen = next(node for node in cluster.node.values() if node is not master)
        frozen.send(signal.SIGSTOP)
        arguments = importer.command(path, "-w", "all", "--url", master.url)
        command = launch(arguments, clean_environment(writer), tmp_path / "output")
        try:
            wait_until(
                lambda: cluster.request(master.name, "GET", "/logs/21").status_code == 200,
                "the next batch is stored",
            )
        finally:
            command.kill()
            command.wait()
        master.end(signal.SIGKILL)
        frozen.send(signal.SIGCONT)

        importer.run(path, env=cluster.admin)
        assert [entry.message for entry in client.read(level="master")] == messages
