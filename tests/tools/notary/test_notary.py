"""The notary with real nodes: signing, detecting tampering, and recovering from failures."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from replog import AsyncClient, Client
from replog.core.types import EntryId, Epoch, Head
from replog.storage.files import PosixFilesystem
from replog.storage.format.batches import encode_batch, iter_batch_spans
from replog.storage.format.lines import header_line, parse_header, parse_time
from replog.storage.format.trailers import TrailerFields, parse_origin
from replog.storage.node_state import MarksFile
from replog.testing import free_ports
from replog.tools.notary import notary as module
from replog.tools.notary import proofs as proofs_module
from replog.tools.notary.directory import NotaryDirectory
from replog.tools.notary.store import CheckpointStore
from replog.tools.verified_reader import VerifiedReader
from tests.cli.runner import invoke
from tests.support.clocks import NodeClock
from tests.support.cluster import (
    MASTER,
    S1,
    ProcessCluster,
    call,
    clean_environment,
    responds,
    wait_live,
)
from tests.support.launching import launch
from tests.support.patched import patch
from tests.support.prerequisites import FAKETIME
from tests.support.scenarios import wait_equal
from tests.support.skips import require
from tests.support.tools import needs
from tests.support.variants import slow_except
from tests.support.waiting import DEADLINE_S, scaled, wait_until


class Notary:
    """A notary's directory, and the commands that use it."""

    def __init__(self, directory, url):
        self.directory, self.url = directory / "notary", url
        self._output = directory / "notary.log"
        self.process = None

    def run_once(self, *options):
        result = invoke("notary", self.directory, "--url", self.url, "--once", *options)
        return result.exit_code, result.output

    def start(self, *options):
        arguments = ["notary", str(self.directory), "--url", self.url, "--every", "0.1", *options]
        self.process = launch(arguments, clean_environment(), self._output)

    def output(self):
        return self._output.read_text() if self._output.exists() else ""

    @property
    def key(self):
        code, output = self.run_once()
        assert code == 0, output
        return re.search(r"verifier key: (\S+)", output)[1]

    @property
    def checkpoint(self):
        return (self.directory / "checkpoint").read_text()

    @property
    def size(self):
        exists = (self.directory / "checkpoint").exists()
        return int(self.checkpoint.split("\n")[1]) if exists else 0

    def export(self, name, *options, env=None):
        path = self.directory.parent / name
        return invoke(
            "export", path, "--notary", self.directory, "--url", self.url, *options, env=env
        )

    def prove(self, number):
        result = invoke("prove", number, "--notary", self.directory, "--url", self.url)
        assert result.exit_code == 0, result.output
        path = self.directory.parent / f"entry-{number}.tlog-proof"
        path.write_bytes(result.stdout_bytes)
        return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("nodes"), secondaries=1) as cluster:
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all()
        yield cluster


@pytest.fixture
def notary(cluster, tmp_path):
    notary = Notary(tmp_path, cluster.urls[1])
    yield notary
    if notary.process is not None:
        notary.process.kill()
        notary.process.wait()


def append(cluster, *messages, **options):
    with Client(cluster.urls[0]) as client:
        return client.append_many(messages, w="all", **options).last


@pytest.mark.slow
@needs("go")
def test_go_accepts_what_is_signed_while_the_log_grows_and_the_notary_is_killed(
    cluster, notary, go
):
    append(cluster, "before")
    key, proofs = notary.key, []
    for turn in range(4):
        last = append(cluster, *[f"{turn}-{number}" * 40 for number in range(150)])
        notary.start()
        wait_until(lambda last=last: notary.size >= last, "the entries are signed")
        notary.process.kill()
        notary.process.wait()
        proofs.append(notary.prove(last))
        proofs.append(notary.prove(1))
        shutil.copy(proofs[-1], copy := notary.directory / f"{turn}.tlog-proof")
        proofs[-1] = copy
    go.accepts(key, proofs)


def test_second_notary_is_refused_and_ctrl_c_stops_the_first(cluster, notary):
    append(cluster, "x")
    notary.start()
    wait_until(lambda: "signed up to" in notary.output(), "the notary has signed")
    code, output = notary.run_once()
    assert (code, "another notary is running in" in output) == (1, True)
    notary.process.send_signal(signal.SIGINT)
    assert notary.process.wait(DEADLINE_S) == 0


def test_lost_tiles_are_rebuilt_and_a_key_without_a_checkpoint_is_refused(cluster, notary):
    append(cluster, "x", "y")
    notary.run_once()
    before = notary.checkpoint
    shutil.rmtree(notary.directory / "tile")
    assert notary.run_once()[0] == 0
    assert notary.checkpoint.split()[:3] == before.split()[:3]
    notary.prove(1)
    (notary.directory / "checkpoint").unlink()
    code, output = notary.run_once()
    assert (code, "put the newest copy" in output) == (1, True)
    (notary.directory / "checkpoint").write_text(before)
    (notary.directory / "key").unlink()
    code, output = notary.run_once()
    assert (code, "key is missing" in output) == (1, True)


def test_export_verifies_and_a_changed_entry_is_named(cluster, notary, tmp_path):
    first = append(cluster, "=1+1", 'x "y"\n', topic="order-1")
    between = append(cluster, *"abcdefghijk")
    last = append(cluster, "z", topic="order-1")
    append(cluster, "after")
    key = notary.key
    of_topic, of_all = tmp_path / "topic", tmp_path / "all"
    for directory, options in (
        (of_topic, ["--topic", "order-1"]),
        (of_all, ["--since", "2026-01-01"]),
    ):
        arguments = [directory, "--notary", notary.directory, "--url", notary.url, *options]
        assert invoke("export", *arguments).exit_code == 0
        assert invoke("verify", directory, "--key", key).exit_code == 0
        result = run_standalone(directory, key)
        assert result.returncode == 0, result.stderr
    assert (
        f"entries {first - 1} to {last}, of which {between - first} appear only"
        in standalone_output(of_topic, key)
    )
    table = (of_topic / "entries.csv").read_text("utf-8-sig")
    assert '"\'=1+1"' in table
    for name, old, new, expected_text in (
        ("entries.csv", '"z"', '"Z"', f"entry {last}"),
        ("entries.jsonl", '"z"', '"Z"', f"entry {last}"),
        ("entries.jsonl", '"hidden":1,', '"hidden":2,', "entries.jsonl"),
        ("README.txt", "AUDIT", "audit", ""),
    ):
        text = (of_topic / name).read_bytes()
        assert old.encode() in text or name == "README.txt"
        (of_topic / name).write_bytes(text.replace(old.encode(), new.encode()))
        verified = invoke("verify", of_topic, "--key", key)
        assert (verified.exit_code == 7) is bool(expected_text), verified.output
        assert expected_text in verified.output
        (of_topic / name).write_bytes(text)
    lines = (of_all / "entries.jsonl").read_bytes().splitlines(keepends=True)
    (of_all / "entries.jsonl").write_bytes(b"".join(lines[:5] + lines[6:]))
    assert "line 6" in invoke("verify", of_all, "--key", key).output


@pytest.mark.parametrize("has_topic", [True, False])
def test_export_by_event_time_discloses_only_the_matches(cluster, notary, tmp_path, has_topic):
    customer = tmp_path.name
    times = ["2025-03-31T23:59Z", "2025-04-01T00:00Z", "2025-07-01T00:00Z", "2025-07-01T01:00+02"]
    events = [{"@timestamp": time, "org": customer} for time in times]
    last = append(cluster, *events, "not JSON", topic=f"{customer}/audit")
    key = notary.key
    append(cluster, events[0], topic=f"{customer}/audit")
    options = ["--topic", f"{customer}/*"] if has_topic else ["--where", f"org={customer}"]
    options += ["--where", "@timestamp>=2025-04", "--where", "@timestamp<2025-07", "--since", "1d"]

    result = notary.export("quarter", *options)

    assert result.exit_code == 0, result.output
    assert "incomplete" not in result.stderr, "the unsigned entry does not match"
    assert "cannot prove that it has every matching entry" in result.stderr
    assert exported_ids(tmp_path / "quarter") == [last - 3, last - 1]
    assert "NOT PROVED" in invoke("verify", tmp_path / "quarter", "--key", key).stdout
    readme = (tmp_path / "quarter/README.txt").read_text()
    assert "@timestamp>=2025-04, @timestamp<2025-07" in readme
    assert "time of storage" in readme
    assert "time of storage" in result.stderr

    unsigned = append(cluster, events[1], topic=f"{customer}/audit")
    assert f"incomplete: entries {unsigned} to" in notary.export("later", *options).stderr


def test_export_of_several_topics_has_the_entries_of_each_and_no_other(cluster, notary, tmp_path):
    first, _, last = (append(cluster, "x", topic=f"several/{name}") for name in ("a", "b", "c1"))
    key = notary.key

    result = notary.export("both", "--topic", "several/c*", "--topic", "several/a")

    assert result.exit_code == 0, result.output
    assert exported_ids(tmp_path / "both") == [first, last]
    assert "several/a or several/c*" in (tmp_path / "both/README.txt").read_text()
    assert invoke("verify", tmp_path / "both", "--key", key).exit_code == 0


def exported_ids(path):
    lines = map(json.loads, (path / "entries.jsonl").read_bytes().splitlines())
    return [line["id"] for line in lines if "id" in line]


@pytest.mark.parametrize(("condition", "code"), [("year", 2), ("", 2), ("no-such-field=1", 1)])
def test_export_with_a_useless_condition_fails(cluster, notary, tmp_path, condition, code):
    append(cluster, "x")
    notary.run_once()
    assert notary.export("out", "--where", condition).exit_code == code
    assert [path.name for path in tmp_path.iterdir()] == ["notary"]


def run_standalone(directory, key):
    """Run the verifier in an export without replog installed, as an auditor does."""
    arguments = [sys.executable, "-I", "-S", "verify.py", key, "."]
    return subprocess.run(arguments, cwd=directory, capture_output=True, text=True, check=False)


def standalone_output(directory, key):
    return run_standalone(directory, key).stdout


def test_proof_shows_its_entry_and_verifies_only_with_the_right_key(cluster, notary, tmp_path):
    last = append(cluster, "order 17\x1b[2J paid\n", topic="t")
    key, proof = notary.key, notary.prove(last)
    verified = invoke("verify", proof, "--key", key)
    assert verified.stdout.startswith(f"entry {last:,} of {last:,}, signed by replog/")
    assert "order 17\\x1b[2J paid\\n, 20" in verified.stdout
    other = Notary(tmp_path / "other", notary.url)
    other.directory.parent.mkdir()
    assert invoke("verify", proof, "--key", other.key).exit_code == 7
    changed = proof.read_text().replace("\nindex ", "\nindex 1")
    proof.write_text(changed)
    assert invoke("verify", proof, "--key", key).exit_code == 7
    assert invoke("verify", proof).exit_code == 2


def test_server_serves_public_files_but_not_the_key(cluster, notary):
    [port] = free_ports(1)
    last = append(cluster, "x")
    notary.start("--port", str(port))
    wait_until(lambda: "signed up to" in notary.output(), "the notary has signed")
    url = f"http://127.0.0.1:{port}"
    checkpoint = call("GET", f"{url}/checkpoint")
    assert checkpoint.headers["content-type"] == "text/plain; charset=utf-8"
    assert checkpoint.text.startswith("replog/")
    for path in ("key", "place", "../notary/key", "%2e%2e/notary/key", "tile/../key", "tile/0"):
        assert call("GET", f"{url}/{path}").status_code == 404, path
    metrics_text = call("GET", f"{url}/metrics").text
    assert f"replog_notary_signed_id {float(last)}" in metrics_text
    assert "replog_notary_forked 0.0" in metrics_text
    assert call("HEAD", f"{url}/checkpoint").status_code == 200
    assert call("GET", f"{url}/checkpoints/{'1' * 300}").status_code == 404
    result = invoke("prove", last, "--notary", url, "--url", notary.url)
    assert result.stdout_bytes.split()[:-1] == notary.prove(last).read_bytes().split()[:-1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tile/0/000", "tile/1/000.p"])
def test_damaged_tile_is_not_tampering_and_is_rebuilt(cluster, notary, name):
    append(cluster, *["x"] * 300)
    notary.run_once()
    append(cluster, "y")
    notary.run_once()
    tile = notary.directory / name
    for file in tile.iterdir() if tile.is_dir() else [tile]:
        file.write_bytes(file.read_bytes()[::-1])
    result = notary.export("export")
    assert (result.exit_code, name in result.stderr) == (1, True), result.output
    assert [path.name for path in notary.directory.parent.iterdir()] == ["notary"]
    key = notary.key
    assert invoke("verify", notary.prove(1), "--key", key).exit_code == 0


@pytest.mark.slow
def test_running_notary_signs_before_it_has_checked_every_tile(cluster, notary, monkeypatch):
    append(cluster, *["x"] * 800)
    notary.run_once()
    tile = notary.directory / "tile/0/001"
    intact = tile.read_bytes()
    tile.write_bytes(intact[::-1])
    directory, names, warnings = NotaryDirectory(str(notary.directory)), [], []
    read = directory.read
    monkeypatch.setattr(directory, "read", lambda name: names.append(name) or read(name))
    store = CheckpointStore(directory, "replog", warnings.append)

    async def update_twice():
        async with AsyncClient(cluster.urls[0]) as client:
            running = module.Notary(store, VerifiedReader(client), warnings.append, sign_every_s=10)
            entry_id = append(cluster, "y")
            await running.update(tiles_max=1)
            assert store.newest.size == entry_id
            assert ("tile/0/000" in names, "tile/0/001" in names) == (True, False)
            await running.update(tiles_max=1)

    asyncio.run(update_twice())
    assert tile.read_bytes() == intact


@pytest.mark.parametrize("name", ["key", "checkpoint"])
def test_notary_refuses_a_checkpoint_that_its_key_did_not_sign(cluster, notary, tmp_path, name):
    append(cluster, "x")
    other = Notary(tmp_path / "other", notary.url)
    assert (notary.run_once()[0], other.run_once()[0]) == (0, 0)
    shutil.copy(other.directory / name, notary.directory / name)
    code, output = notary.run_once()
    assert (code, "is not signed by" in output) == (1, True), output


@pytest.mark.slow
def test_export_names_the_entries_that_are_not_yet_signed(cluster, notary, tmp_path, monkeypatch):
    monkeypatch.setattr(proofs_module, "SIGNATURE_WAIT_S", 0.1)
    append(cluster, "signed")
    notary.run_once()
    assert "incomplete" not in notary.export("complete").output
    last = append(cluster, "a", "b")
    omission = f"entries {last - 1} to {last} are not yet signed"
    assert omission in notary.export("partial").stderr
    assert omission in (tmp_path / "partial" / "README.txt").read_text()


@pytest.fixture
def signed_during_wait(cluster, notary, monkeypatch):
    """The last ids that the notary signs while a command waits. The log keeps growing meanwhile."""
    append(cluster, "signed", topic="quiet")
    notary.run_once()
    append(cluster, '{"user":1}', topic="busy")
    ids = []

    def sleep(_):
        ids.append(append(cluster, '{"user":1}', topic="busy"))
        notary.start("--once")
        assert notary.process.wait() == 0, notary.output()
        append(cluster, '{"user":1}', topic="busy")

    clock = SimpleNamespace(sleep=sleep, monotonic=time.monotonic)
    monkeypatch.setattr(proofs_module, "time", clock)
    return ids


@pytest.mark.parametrize(
    "option",
    slow_except(
        ["--since=1d", "--until=2999-01-01", "--topic=busy", "--where=user=1"], "--since=1d"
    ),
)
def test_export_of_a_live_log_waits_for_one_signature(notary, signed_during_wait, tmp_path, option):
    result = notary.export("live", option)
    assert (result.exit_code, "incomplete" in result.output) == (0, False), result.output
    last_line = (tmp_path / "live/entries.jsonl").read_text().splitlines()[-1]
    assert [json.loads(last_line)["id"]] == signed_during_wait
    assert invoke("verify", tmp_path / "live", "--key", notary.key).exit_code == 0


@pytest.mark.slow
def test_export_does_not_wait_for_entries_of_another_topic(notary, signed_during_wait):
    assert notary.export("quiet", "--topic", "quiet").exit_code == 0
    assert signed_during_wait == []


@pytest.mark.slow
def test_proof_waits_only_for_an_entry_that_is_not_signed(notary, signed_during_wait):
    notary.prove(notary.size)
    assert signed_during_wait == []
    notary.prove(notary.size + 1)
    assert len(signed_during_wait) == 1


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--topic", "imported"]])
def test_export_of_an_empty_period_points_to_the_time_field(cluster, notary, options):
    append(cluster, '{"at":"2015-01-01T15:00:00Z"}', topic="imported")
    notary.run_once()
    assert "'FIELD<2015-01-02'" in notary.export("old", "--until", "2015-01-02", *options).stderr
    assert "FIELD" not in notary.export("new", "--since", "2015-01-02", *options).stderr


@pytest.mark.slow
def test_terminated_export_leaves_no_files(cluster, notary, tmp_path, monkeypatch):
    append(cluster, "secret")
    notary.run_once()
    before = set(tmp_path.iterdir())

    def terminate(_, where):
        assert set(tmp_path.iterdir()) > before
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL, "it would end the test run"
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr("replog.tools.notary.verify.csv_row", terminate)
    assert notary.export("stopped").exit_code == 128 + signal.SIGTERM
    assert set(tmp_path.iterdir()) == before


def test_once_gives_up_when_no_node_responds(notary, monkeypatch):
    monkeypatch.setattr("replog.cli.commands.notary.SINGLE_RUN_REQUEST_TIMEOUT_S", 0.1)
    notary.url = f"http://127.0.0.1:{free_ports(1)[0]}"
    assert notary.run_once()[0] == 5


@pytest.mark.slow
def test_directory_of_an_earlier_release_is_continued(tmp_path):
    released = Path(__file__).parent / "releases" / "1.0.0"
    with ProcessCluster(tmp_path / "nodes", secondaries=0) as cluster:
        shutil.copytree(released / "data", cluster.master.data, dirs_exist_ok=True)
        notary = Notary(tmp_path, cluster.start_all().urls[0])
        shutil.copytree(released / "notary", notary.directory)
        proofs = [notary.prove(1)]
        last = append(cluster, "new")
        key = notary.key
        assert key == (released / "verifier-key.txt").read_text().strip()
        assert invoke("verify", *proofs, notary.prove(last), "--key", key).exit_code == 0


@pytest.mark.slow
def test_topic_limited_token_exports_its_topic(tmp_path):
    roles = {"nodes": "node", "orders": "read:order-"}
    node, orders = (
        {"REPLOG_TOKEN": invoke("token", tmp_path / "tokens", *each).stdout.strip()}
        for each in roles.items()
    )
    [port] = free_ports(1)
    notary = Notary(tmp_path, f"http://127.0.0.1:{port}")
    arguments = ["serve", "--role", "master", "--port", port, "--data-dir", tmp_path / "data"]
    arguments += ["--tokens", tmp_path / "tokens"]
    process = launch([*map(str, arguments)], clean_environment(), tmp_path / "node.log")
    try:
        wait_until(lambda: responds(f"{notary.url}/readyz"), "the node is ready")
        for topic in ("order-1", "secret", "order-1"):
            invoke("append", "x", "--topic", topic, "--url", notary.url, env=node)
        invoke("notary", notary.directory, "--once", "--url", notary.url, env=node)
        result = notary.export(
            "x", "--topic", "order-*", "--since", "1h", "--until", "0s", env=orders
        )
        assert result.stderr.endswith("has 2 entries, with ids from 1 to 3\n"), result.output
        empty = notary.export("y", "--topic", "order-*", "--until", "2015-01-02", env=orders)
        assert "time of storage" in empty.stderr, empty.output
        margin = notary.export("z", "--until", "2015-01-02", env=node)
        assert "has nothing from the period, only 1 entry next to it" in margin.stderr
    finally:
        process.kill()
        process.wait()


# --- another log ----------------------------------------------------------------------------------


def forge(data, entry_id, old, new):
    """Change an entry in a data directory, and recompute all later hashes."""
    head = Head(Epoch(0), EntryId(0), bytes(32))
    for path in sorted((data / "segments").iterdir()):
        payload, batches = path.read_bytes(), []
        header = parse_header(payload[: payload.index(b"\n") + 1])
        for span in iter_batch_spans(payload):
            lines = payload[span.entries_start : span.entries_stop].splitlines()
            messages = [line[line.index(b'"message":') + 10 : -1] for line in lines]
            if span.first_id <= entry_id <= span.last_id:
                assert messages[entry_id - span.first_id] == old
                messages[entry_id - span.first_id] = new
            origin = parse_origin(payload[span.entries_stop : span.stop])
            batch = encode_batch(
                after=head,
                messages=messages,
                epoch=span.epoch,
                committed_id=span.committed_id,
                time_ms=parse_time(span.time),
                seal=span.seal,
                header=b"" if batches else header_line(header.log_id, span.first_id, head.hash),
                fields=TrailerFields(
                    keys=span.keys,
                    topics=span.topics,
                    authors=origin.authors,
                    salt=bytes.fromhex(origin.salt),
                ),
            )
            batches.append(batch.payload)
            head = batch.head
        path.write_bytes(b"".join(batches))
    (data / "marks").unlink()
    MarksFile.create(PosixFilesystem(), str(data / "marks")).close()


def test_an_entry_that_was_changed_on_all_nodes_with_new_hashes_is_named(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all()
        for number in range(1, 30):
            append(cluster, f"order {number} paid" * 20)
        notary = Notary(tmp_path, cluster.urls[0])
        notary.start()
        wait_until(lambda: notary.size == 29, "the entries are signed")
        for name in cluster.nodes:
            cluster.stop(name)
        old = json.dumps("order 17 paid" * 20).encode()
        for node in cluster.node.values():
            forge(node.data, 17, old, old.replace(b"17", b"71"))
            assert invoke("verify", node.data).exit_code == 0
        cluster.start_all()
        assert notary.process.wait(DEADLINE_S) == 7
        assert "entry 17 is not the one that was signed" in notary.output()
        assert notary.size == 29
        assert notary.run_once()[0] == 7, "the notary signs nothing more in this directory"


@pytest.mark.slow
def test_notary_continues_after_a_restore_unless_entries_were_lost(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        cluster.start_all()
        append(cluster, "a", "b")
        notary, backup = Notary(tmp_path, cluster.urls[0]), tmp_path / "backup"
        assert invoke("backup", backup, "--url", notary.url).exit_code == 0
        assert notary.run_once()[0] == 0
        restore(cluster, backup)
        append(cluster, "c")
        assert notary.run_once()[0] == 0
        assert notary.size == 3
        assert notary.prove(1)
        restore(cluster, backup)
        code, output = notary.run_once()
        assert (code, "entries were lost" in output) == (7, True), output
        append(cluster, "another c")
        code, output = notary.run_once()
        assert (code, "entry 3 is not the one" in output) == (7, True), output


def restore(cluster, backup):
    cluster.stop(MASTER)
    cluster.empty(MASTER)
    data = cluster.node[MASTER].data
    result = invoke("restore", "--from", backup, data)
    assert result.exit_code == 0, result.output
    cluster.start(MASTER)
    wait_live(cluster, MASTER)


def test_a_node_that_is_behind_is_waited_for(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        append(cluster, "a", "b")
        notary = Notary(tmp_path, cluster.url(MASTER))
        notary.run_once()
        wait_equal(cluster)
        cluster.stop(S1)
        with Client(cluster.url(MASTER)) as client:
            client.append("c", w=1)
        notary.run_once()
        cluster.stop(MASTER)
        cluster.start(S1)
        wait_live(cluster, S1)
        notary.url = cluster.url(S1)
        code, output = notary.run_once()
        assert (code, "has entries up to 2, but the notary has already signed 3" in output) == (
            5,
            True,
        ), output


@pytest.mark.slow
def test_notary_leaves_a_node_that_no_longer_gets_entries(cluster, notary, monkeypatch):
    monkeypatch.setattr("replog.tools.verified_reader.MASTER_CONFIRM_TIMEOUT_S", scaled(0.5))
    append(cluster, "before")
    call("PUT", f"{notary.url}/delay", body='{"seconds": 30}').raise_for_status()
    try:
        with Client(cluster.urls[0]) as client:
            last = client.append_many(["only on the master"], w=1).last
        wait_until(lambda: notary.run_once()[0] == 0, "the notary finds the master")
        assert notary.size == last
    finally:
        call("PUT", f"{notary.url}/delay", body='{"seconds": 0}')


@pytest.mark.slow
def test_trimmed_entries_stop_a_notary_that_had_not_read_them(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        patch(cluster.master, "small_segments")
        cluster.start_all()
        last = append(cluster, "first")
        notary, backup = Notary(tmp_path, cluster.urls[0]), tmp_path / "backup"
        notary.run_once()
        for _ in range(12):
            last = append(cluster, *["x" * 900] * 10)
        assert invoke("backup", backup, "--url", notary.url).exit_code == 0
        assert invoke("trim", "--to", last, "--url", notary.url, "--yes").exit_code == 0
        wait_until(lambda: int(first_id(notary.url)) > 2, "the log is trimmed")
        code, output = notary.run_once()
        assert (code, "--accept-gap" in output) == (7, True), output
        assert notary.run_once("--accept-gap")[0] == 0
        assert notary.prove(last)
        output = notary.export("trimmed").output
        assert "were trimmed" in output
        assert "#export-a-trimmed-period-with-proofs" in output
        late = Notary(tmp_path / "late", notary.url)
        assert late.run_once()[0] == 0
        restore(cluster, backup)
        assert notary.run_once()[0] == 0, "entries that return into a gap are not tampering"
        assert "never signed" in notary.export("restored").output
        assert invoke("verify", tmp_path / "restored", "--key", notary.key).exit_code == 0
        (late.directory / "gaps").unlink()
        for each in (notary, late):
            shutil.rmtree(each.directory / "tile")
            assert each.run_once()[0] == 0


def first_id(url):
    return call("GET", f"{url}/logs?limit=0").headers["log-first"]


# --- clocks ---------------------------------------------------------------------------------------


DAY_S = 86_400


def append_and_sign(cluster, notary, *options):
    with Client(cluster.urls) as client:
        entry_id = client.append("x", w="majority").id

    def has_signed():
        code, output = notary.run_once(*options)
        assert code in {0, 5}, output
        return notary.size == entry_id

    wait_until(has_signed, "the entry is signed")


@pytest.mark.slow
def test_failover_to_a_master_with_an_earlier_clock_backdates_nothing(tmp_path):
    require(FAKETIME)
    with ProcessCluster(tmp_path, failover=True) as cluster:
        clocks = [NodeClock(node) for node in cluster.node.values()]
        cluster.start_all().wait_voting()
        notary = Notary(tmp_path, ",".join(cluster.urls))
        append_and_sign(cluster, notary)
        for clock in clocks:
            clock.set(-DAY_S)
        cluster.kill(cluster.current_master())
        append_and_sign(cluster, notary)


@pytest.mark.slow
def test_corrected_clock_backdates_nothing_after_a_restore_an_erasure_or_expiry(tmp_path):
    require(FAKETIME)
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        patch(cluster.master, "frequent_retention")
        clock = NodeClock(cluster.master)
        notary = Notary(tmp_path, cluster.start_all().urls[0])
        append_and_sign(cluster, notary)
        clock.set(-DAY_S)
        append_and_sign(cluster, notary)

        assert invoke("backup", tmp_path / "backup", "--url", notary.url).exit_code == 0
        restore(cluster, tmp_path / "backup")
        append_and_sign(cluster, notary)

        cluster.stop(MASTER)
        data = cluster.master.data
        assert invoke("erase", data.rename(tmp_path / "old"), data, "--id", 3).exit_code == 0
        append_and_sign(cluster.start_all(), notary, "--accept-erased")

        def restart_with_retention(ahead_s):
            cluster.stop(MASTER)
            clock.set(ahead_s)
            cluster.master.start("--keep-age", "600s")
            cluster.wait_ready(MASTER)

        restart_with_retention(ahead_s=700)
        [segment, *_] = cluster.master.segment_files()
        wait_until(lambda: b'"seal":true' in segment.read_bytes(), "the segment is sealed")
        restart_with_retention(ahead_s=1400)
        wait_until(lambda: first_id(notary.url) == "5", "every entry has expired")
        code, output = notary.run_once()
        assert code == 0, output
        cluster.stop(MASTER)
        clock.set(-DAY_S)
        append_and_sign(cluster.start_all(), notary)


def test_notary_warns_when_an_entry_has_an_impossible_time(cluster, tmp_path, monkeypatch):
    async def update_twice():
        store = CheckpointStore(NotaryDirectory(str(tmp_path)), "replog", warnings.append)
        async with AsyncClient(cluster.urls[0]) as client:
            notary = module.Notary(store, VerifiedReader(client), warnings.append, sign_every_s=10)
            for expected in (0, 1):
                await client.append("x")
                await notary.update()
                assert sum("master's clock" in text for text in warnings) == expected
                monkeypatch.setattr(module, "CLOCK_SKEW_S_MAX", -3600.0)

    warnings = []
    asyncio.run(update_twice())


def test_idle_log_is_signed_again_and_a_clock_that_went_backwards_is_reported(
    cluster, notary, monkeypatch
):
    append(cluster, "x")
    notary.run_once()
    before, now = notary.checkpoint, time.time()
    with monkeypatch.context() as patched:
        patched.setattr(time, "time", lambda: now + 7200)
        assert "clock" not in notary.run_once()[1]
    assert notary.checkpoint != before
    assert notary.checkpoint.split()[:3] == before.split()[:3]
    assert "clock has gone backwards" in notary.run_once()[1]
