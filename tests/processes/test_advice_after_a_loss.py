"""Every form of reader is interrupted by a recovery, follows its advice, and ends up with the log.

A reader is a generator. It reads up to some entry, yields for the recovery, and then reads on. All
readers share one recovery of each kind.
"""

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from pathlib import Path
from threading import Event
from urllib.parse import urljoin

import httpx2
import pytest

from replog import Client, OtherLogError
from replog.client.clients import iterate_blocking
from replog.client.reading import counts, pagination
from tests.support.cluster import MASTER, ProcessCluster, replog
from tests.support.commands import interruptible
from tests.support.lost_entries import (
    Ledger,
    advised_checkpoint,
    restore_from_secondaries,
    take_over,
)
from tests.support.patched import patch
from tests.support.terminal import Terminal
from tests.support.variants import slow_except
from tests.support.waiting import DEADLINE_S

PAGE_ENTRIES = pagination.FIRST_PAGE_ENTRIES
"""A batch of this many fills a small segment, at whose end a count or a search can stop."""
INSTANT_S = 0.000001
"""With this `scan_for`, a page ends after one step."""


def make_messages(word, count):
    return [f"{word} {number} {'.' * 700}" for number in range(count)]


KEPT = make_messages("kept", 300)
LOST = make_messages("lost", 200)
NEW = make_messages("new", 300)
OLD_END_ID = len(KEPT) + len(LOST)
EARLY_ID = PAGE_ENTRIES
LATE_ID = len(KEPT) + PAGE_ENTRIES
"""A reader that pauses here has received lost entries."""


@dataclass
class Reader:
    """One reader's connections, and the messages that it has received, beginning with entry 1.

    Attributes:
        url: the master, which a recovery may change.
        refusal: the text whose advice the reader has followed.
    """

    client: Client
    http: httpx2.Client
    directory: Path
    urls: str
    url: str
    pause_id: int
    messages: list[str] = field(default_factory=list)
    refusal: str = ""

    @property
    def is_at_pause(self):
        return len(self.messages) == self.pause_id

    @property
    def is_at_end(self):
        return self.messages[-1:] == NEW[-1:]

    def record_refusal(self, text):
        assert not self.refusal, f"the advice `{self.refusal}` has led to `{text}`"
        self.refusal = text

    def undo(self, text):
        self.record_refusal(text)
        last_id = int(re.search(r"Undo the work of any entry after (\d+)", text)[1])
        del self.messages[last_id:]

    def start_again(self, text):
        self.record_refusal(text)
        assert "start the read again" in text
        self.messages.clear()

    def take(self, messages, *, pauses=False):
        for message in messages:
            self.messages.append(message)
            if self.is_at_end or (pauses and self.is_at_pause):
                return

    def get(self, target):
        return self.http.get(urljoin(f"{self.url}/logs/", target))


def messages_of(entries):
    return (entry.message for entry in entries)


# --- the Python client ----------------------------------------------------------------------------


def python_iterator(reader, method, start, *, uses_checkpoints=False, **filters):
    read = partial(method, reader.client, **filters)
    entries = read(**start)
    reader.take(messages_of(entries), pauses=True)
    yield
    try:
        reader.take(messages_of(entries))
        if not reader.is_at_end:  # The rest of the read had arrived before the recovery.
            reader.take(messages_of(read(entries.place)))
    except OtherLogError as error:
        reader.undo(str(error))
        rest = read(after=advised_checkpoint(error)) if uses_checkpoints else read(error.resume)
        reader.take(messages_of(rest))


def python_backward_search(reader):
    search = {"last": 10_000, "contains": " "}
    with closing(iterate_blocking(reader.client.calls.read(**search))) as pages:
        assert next(pages).progress is not None
        yield
        with pytest.raises(OtherLogError) as refusal:
            list(pages)
    reader.start_again(str(refusal.value))
    reader.take(messages_of(reader.client.read(**search)))


def python_count(reader):
    is_paused, is_recovered = Event(), Event()
    fetch_page = counts._fetch_page

    async def fetch_after_recovery(retrier, query, consistency):
        if query["from"] is not None:
            is_paused.set()
            is_recovered.wait()
        return await fetch_page(retrier, query, consistency)

    with pytest.MonkeyPatch.context() as monkeypatch, ThreadPoolExecutor() as threads:
        monkeypatch.setattr(counts, "_fetch_page", fetch_after_recovery)
        counting = threads.submit(reader.client.count, contains=" ")
        try:
            assert is_paused.wait(DEADLINE_S)
            yield
        finally:
            is_recovered.set()
        error = counting.exception(DEADLINE_S)
    assert error.resume is None, "the caller has received none of the earlier pages"
    reader.start_again(str(error))
    reader.take(messages_of(reader.client.read()))
    assert reader.client.count(contains=" ").total == len(reader.messages)


def exactly_once_consumer(reader):
    ledger = Ledger(reader.directory, "ledger")
    assert ledger.catch_up(reader.client) is None
    yield
    refusal = ledger.catch_up(reader.client)
    reader.messages = ledger.messages
    reader.undo(str(refusal))
    ledger.execute("DELETE FROM work WHERE rowid > ?", len(reader.messages))
    ledger.follow_advice(refusal)
    assert ledger.catch_up(reader.client) is None
    reader.messages = ledger.messages


# --- HTTP -----------------------------------------------------------------------------------------


def http_pages(reader, query="", *, pins_end=False):
    """Read from each `Log-Next`. With `pins_end`, also send the end of the log as `min_id`."""
    end = reader.get("/logs?last=0").headers["log-next"]
    min_id = f"&min_id={OLD_END_ID}-{end.partition('-')[2]}" if pins_end else ""
    cursor = "1"
    while not reader.is_at_end:
        page = reader.get(f"/logs?from={cursor}&limit={PAGE_ENTRIES}{query}{min_id}")
        if page.status_code == 409:
            reader.undo(page.json()["detail"])
            cursor = page.json()["resume"]
            min_id = ""
            continue
        reader.take(entry["message"] for entry in page.raise_for_status().json())
        cursor = page.headers["log-next"]
        if reader.is_at_pause and not reader.refusal:
            yield


def http_count(reader):
    """Add up the pages of a count, and then read as many entries as it has found."""
    first_page = target = f"counts?contains=+&scan_for={INSTANT_S:f}"
    total = 0
    while target:
        page = reader.get(target)
        if page.status_code == 409:
            reader.start_again(page.json()["detail"])
            assert "resume" not in page.json()
            target, total = first_page, 0
            continue
        total += page.raise_for_status().json()["total"]
        target = page.links.get("next", {}).get("url")
        if total == reader.pause_id and not reader.refusal:
            yield
    reader.take(messages_of(reader.client.read()))
    assert total == len(reader.messages)


def event_stream(reader):
    """Reconnect like a browser, with the same URL and the last event's id."""
    cursor = reader.get("/logs?limit=0").headers["log-next"]
    headers = {}

    def receive(lines):
        for line in lines:
            name, _, value = line.partition(": ")
            if name == "id":
                headers["Last-Event-ID"] = value
            elif name == "data":
                yield json.loads(value)["message"]

    def read(*, pauses=False):
        url = f"{reader.url}/logs/stream?from={cursor}"
        with reader.http.stream("GET", url, headers=headers) as stream:
            if stream.status_code != 409:
                reader.take(receive(stream.raise_for_status().iter_lines()), pauses=pauses)
                return
            problem = json.loads(stream.read())
        reader.undo(problem["detail"])
        assert f"Last-Event-ID {problem['resume']}" in problem["detail"]
        headers["Last-Event-ID"] = problem["resume"]
        read()

    read(pauses=True)
    yield
    read()


# --- commands -------------------------------------------------------------------------------------


def printed_messages(output):
    lines = output.splitlines()
    return [json.loads(line)["message"] for line in lines if line.startswith('{"id"')]


def command(reader, name, shown_id, *, follows=False):
    """Run a command on a terminal, where it blocks until the test reads its output."""
    skipped = (KEPT + LOST)[: reader.pause_id - PAGE_ENTRIES]
    words = interruptible(name, "--from", str(len(skipped) + 1), "-o", "jsonl")
    terminal = Terminal(shlex.join(words), reader.directory, REPLOG_URL=reader.urls)
    with closing(terminal):
        terminal.read_until(lambda shown: f'{{"id":{shown_id or len(skipped) + 1},' in shown)
        yield
        terminal.read_until(lambda _: False)
    reader.take(skipped + printed_messages(terminal.shown))
    if reader.is_at_end:
        return
    reader.undo(terminal.shown[terminal.shown.rindex('{"id"') :].partition("\n")[2])
    advised = shlex.split(re.search(rf"replog ({name} [^`\n]+)", reader.refusal)[1])
    if follows:
        advised += ["--limit", str(len(list(reader.client.read())) - len(reader.messages))]
    rest = replog(*advised, settings={"REPLOG_URL": reader.urls})
    assert rest.returncode == 0, (advised, rest.stderr)
    reader.take(printed_messages(rest.stdout))


# --- the recoveries -------------------------------------------------------------------------------


@contextmanager
def restore(cluster, *options, is_lossless=False):
    backup = cluster.master.data.with_name("backup")
    take_backup = partial(replog, "backup", backup, "--url", cluster.master.url)
    assert take_backup().returncode == 0
    yield
    if is_lossless:
        assert take_backup().returncode == 0
    cluster.kill(MASTER)
    cluster.empty(MASTER)
    restored = replog("restore", "--from", backup, cluster.master.data, *options)
    assert restored.returncode == 0, restored.stderr
    cluster.start(MASTER)


RECOVERIES = {
    "take-over": (take_over, {"failover": True}),
    "restore": (restore, {"secondaries": 0}),
    "restore that loses nothing": (partial(restore, is_lossless=True), {"secondaries": 0}),
    "restore that keeps cursors": (lambda one: restore(one, "--keep-cursors"), {"secondaries": 0}),
    "restore from secondaries": (restore_from_secondaries, {"secondaries": 1}),
}

PAUSING_READERS = {
    "read": partial(python_iterator, method=Client.read, start={}, page=PAGE_ENTRIES),
    "read ahead": partial(python_iterator, method=Client.read, start={}),
    "read after": partial(
        python_iterator, method=Client.read, start={"after": 0}, uses_checkpoints=True
    ),
    "read since": partial(python_iterator, method=Client.read, start={"since": "1h"}),
    "read last": partial(python_iterator, method=Client.read, start={"last": OLD_END_ID}),
    "read a topic": partial(
        python_iterator, method=Client.read, start={}, topic="t", page=PAGE_ENTRIES
    ),
    "search": partial(python_iterator, method=Client.read, start={}, contains=" "),
    "follow": partial(python_iterator, method=Client.follow, start={"from_": 1}),
    "follow a topic after": partial(
        python_iterator, method=Client.follow, start={"after": 0}, uses_checkpoints=True, topic="t"
    ),
    "HTTP pages": http_pages,
    "HTTP pages with min_id": partial(http_pages, pins_end=True),
    "long poll": partial(http_pages, query="&wait=1"),
    "HTTP count": http_count,
    "event stream": event_stream,
    "replog get": partial(command, name="get", shown_id=None),
}
READERS = {
    **{(name, at): read for name, read in PAUSING_READERS.items() for at in (EARLY_ID, LATE_ID)},
    ("backward search", LATE_ID): python_backward_search,
    ("count", EARLY_ID): python_count,
    ("exactly-once consumer", OLD_END_ID): exactly_once_consumer,
    ("replog tail", LATE_ID): partial(command, name="tail", shown_id=OLD_END_ID, follows=True),
}


def append(client, messages, w):
    for batch in batched(messages, PAGE_ENTRIES, strict=True):
        client.append_many(batch, topic="t", w=w)


@pytest.mark.parametrize("kind", slow_except(list(RECOVERIES), "take-over"))
def test_reader_that_follows_its_advice_ends_up_with_the_log(tmp_path, monkeypatch, subtests, kind):
    monkeypatch.setattr(pagination, "SCAN_FOR_S", INSTANT_S)
    monkeypatch.setattr(counts, "SCAN_FOR_S", INSTANT_S)
    recovery, layout = RECOVERIES[kind]
    with ProcessCluster(tmp_path, **layout) as cluster, ExitStack() as stack:
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all()
        if "failover" in layout:
            cluster.wait_voting()

        def connect():
            return stack.enter_context(Client(cluster.urls, retry_for=DEADLINE_S))

        http = stack.enter_context(httpx2.Client(timeout=DEADLINE_S, trust_env=False))
        append(connect(), KEPT, w="all")
        readers = {}
        with recovery(cluster):
            append(connect(), LOST, w=1)
            urls, url = ",".join(cluster.urls), cluster.url(cluster.current_master())
            for (name, pause_id), read in READERS.items():
                reader = Reader(connect(), http, tmp_path, urls, url, pause_id)
                steps = stack.enter_context(closing(read(reader)))
                next(steps)
                readers[name, pause_id] = reader, steps
        url = cluster.url(cluster.wait_for_master())
        append(connect(), NEW, w=1)
        log = list(messages_of(connect().read()))
        assert log == KEPT + (LOST if "loses nothing" in kind else []) + NEW

        for (name, pause_id), (reader, steps) in readers.items():
            with subtests.test(name, pause_id=pause_id):
                reader.url = url
                list(steps)
                assert [text[:9] for text in reader.messages] == [text[:9] for text in log]
                assert reader.refusal or pause_id == EARLY_ID
        assert readers["read", EARLY_ID][0].refusal
