"""Backups in a real S3 server."""

from __future__ import annotations

import signal
import socket
import sys
from contextlib import contextmanager

import pytest

from replog import Client
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, call, clean_environment
from tests.support.launching import launch
from tests.support.patched import patch
from tests.support.seaweedfs import READ_ONLY_ACCESS_KEY, needs_seaweedfs, s3_environment, seaweedfs
from tests.support.terminal import Terminal
from tests.support.variants import BOTH_MODES
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.xdist_group("seaweedfs"), needs_seaweedfs]


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3") / "server") as endpoint:
        yield s3_environment(endpoint)


@BOTH_MODES
def test_continuous_backup_survives_the_loss_of_its_node(s3, tmp_path, failover):
    location, output, [port] = f"s3://logs/{tmp_path.name}", tmp_path / "backup.log", free_ports(1)
    with ProcessCluster(tmp_path, failover=failover) as cluster:
        cluster.start_all()
        if failover:
            cluster.wait_voting()
        source = cluster.current_master() if failover else S1
        words = ["backup", location, "--follow", "--every", "0.1", "--track", "offsite"]
        words += ["--url", cluster.url(source), "--metrics-port", str(port)]
        backup = launch(words, clean_environment(s3), output)
        try:
            with Client(cluster.urls) as client:

                def append_and_wait(*messages):
                    last_id = max(client.append(text, w=2).id for text in messages)
                    wait_until(
                        lambda: [each.handled_id for each in client.consumers()] == [last_id],
                        "the backup has the entries",
                        explain=output.read_text,
                    )
                    return last_id

                append_and_wait("in a part")
                append_and_wait(*["seals a segment".ljust(10**6)] * 18)
                cluster.kill(source)
                last_id = append_and_wait("from another node")
            metrics = call("GET", f"http://127.0.0.1:{port}/metrics").text
            assert "\nreplog_backup_last_success_timestamp_seconds 1" in metrics
        finally:
            backup.send_signal(signal.SIGTERM)
            assert backup.wait(DEADLINE_S) == 0, output.read_text()
        survivor = next(node for node in cluster.nodes if node != source)
        assert invoke("verify", location, cluster.node[survivor].data, env=s3).exit_code == 0
    restored = invoke("restore", "--from", location, tmp_path / "restored", env=s3)
    assert (restored.exit_code, restored.stdout) == (0, f"{last_id}\n"), restored.output


@contextmanager
def idle_follower(s3, tmp_path, cluster):
    """Yield a `backup --follow` that has copied entry 1, and whose next round is an hour away."""
    url = cluster.start_all().url(MASTER)
    output = tmp_path / "backup.log"
    output.touch()
    assert invoke("append", "copied", "--url", url).exit_code == 0
    words = ["backup", f"s3://logs/{tmp_path.name}", "--follow", "--every", "1h", "--url", url]
    backup = launch(words, clean_environment(s3), output)
    try:
        wait_until(lambda: "1 to 1" in output.read_text(), "a round", explain=output.read_text)
        yield backup
    finally:
        backup.kill()
        backup.wait(DEADLINE_S)


def test_stopped_follower_uploads_its_last_interval(s3, tmp_path):
    with (
        ProcessCluster(tmp_path, secondaries=0) as cluster,
        idle_follower(s3, tmp_path, cluster) as backup,
    ):
        assert invoke("append", "last", "--url", cluster.url(MASTER)).exit_code == 0
        backup.send_signal(signal.SIGTERM)
        assert backup.wait(DEADLINE_S) == 0
    copied = invoke("get", "--backup", f"s3://logs/{tmp_path.name}", env=s3)
    assert copied.stdout == "1\tcopied\n2\tlast\n"


@pytest.mark.slow
def test_follower_of_a_stopped_cluster_stops_with_a_warning(s3, tmp_path):
    with (
        ProcessCluster(tmp_path, secondaries=0) as cluster,
        idle_follower(s3, tmp_path, cluster) as backup,
    ):
        cluster.kill(MASTER)
        backup.send_signal(signal.SIGTERM)
        assert backup.wait(DEADLINE_S) == 0
    assert "newer entries may exist" in (tmp_path / "backup.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("is_repeated", "exit_code"), [(False, 1), (True, 130)])
def test_follower_with_a_hung_bucket_stops_without_success(tmp_path, is_repeated, exit_code):
    output = tmp_path / "backup.log"
    with socket.create_server(("127.0.0.1", 0)) as bucket:
        bucket.settimeout(DEADLINE_S)
        endpoint = f"http://127.0.0.1:{bucket.getsockname()[1]}"
        words = ["backup", "s3://logs/hung", "--follow", "--url", endpoint]
        backup = launch(words, clean_environment(s3_environment(endpoint)), output)
        try:
            with bucket.accept()[0]:
                backup.send_signal(signal.SIGINT)
                wait_until(lambda: "last entries" in output.read_text(), "the stop begins")
                if is_repeated:
                    backup.send_signal(signal.SIGINT)
                assert backup.wait(DEADLINE_S) == exit_code, output.read_text()
        finally:
            backup.kill()
            backup.wait(DEADLINE_S)


@pytest.mark.slow
def test_read_only_search_is_complete_while_the_backup_follows_a_failover(s3, tmp_path):
    location, output = "s3://logs/searched", tmp_path / "backup.log"
    reader = s3 | {"AWS_ACCESS_KEY_ID": READ_ONLY_ACCESS_KEY}
    search, expected = ["get", "--where", "action=pay"], []

    def has_all_matches():
        result = invoke(*search, "--backup", location, env=reader)
        lines = result.stdout.splitlines()
        assert (result.exit_code, lines) == (0, expected[: len(lines)]), result.stderr
        return lines == expected

    with ProcessCluster(tmp_path, failover=True) as cluster, Client(cluster.urls) as client:
        cluster.start_all().wait_voting()
        client.append("first")
        words = ["backup", location, "--url", ",".join(cluster.urls)]
        assert "AccessDenied" in invoke(*words, env=reader).stderr
        assert invoke(*words, env=s3).exit_code == 0
        backup = launch([*words, "--follow", "--every", "0.1"], clean_environment(s3), output)
        try:
            for number in range(5):  # The segment is sealed on the way, and its parts are deleted.
                if number == 2:
                    cluster.kill(cluster.current_master())
                event = f'{{"action":"pay","number":{number}}}'
                first_id = client.append_many([event, *["x" * 10**6] * 5]).first
                expected.append(f"{first_id}\t{event}")
                wait_until(has_all_matches, "the search finds the entry", explain=output.read_text)
        finally:
            backup.send_signal(signal.SIGTERM)
            assert backup.wait(DEADLINE_S) == 0, output.read_text()


@pytest.mark.slow
def test_backup_and_restore_show_progress_on_a_terminal(s3, tmp_path):
    program = "import replog.common.printing as o, replog.__main__ as m"
    program += "; o.PROGRESS_INTERVAL_S = 0; m.main()"

    def shown(arguments):
        terminal = Terminal(f"{sys.executable} -c '{program}' {arguments}", tmp_path, **s3)
        try:
            terminal.read_until(lambda _: False)
            return terminal.shown
        finally:
            terminal.close()

    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().url(MASTER)
        assert invoke("append", "a", "--url", url).exit_code == 0
        assert "entry 1 of 1 from" in shown(f"backup s3://logs/progress --url {url}")
    assert "verifying progress" in shown("restore --from s3://logs/progress restored")
    assert "searched 0 of 0 MB" in shown("get --backup s3://logs/progress")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("location", "changes", "cause"),
    [
        ("s3://logs/a", {"AWS_SECRET_ACCESS_KEY": "wrong"}, "SignatureDoesNotMatch"),
        ("s3://logs/a", {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}, "no credentials"),
        ("s3://logs/a", {"AWS_ENDPOINT_URL_S3": "CLOSED"}, "Could not connect"),
        ("s3://logs/a", {"AWS_ENDPOINT_URL_S3": "127.0.0.1"}, "Invalid endpoint"),
        ("s3://absent/a", {}, "NoSuchBucket"),
        ("s3://logs/empty", {}, "there is no backup"),
    ],
)
def test_unusable_bucket_is_reported_with_its_cause(s3, location, changes, cause):
    closed = f"http://127.0.0.1:{free_ports(1)[0]}"
    changes = {name: value.replace("CLOSED", closed) for name, value in changes.items()}
    result = invoke("verify", location, env=s3 | changes)
    assert (result.exit_code, cause in result.stderr) == (1, True), result.output


@pytest.mark.slow
def test_restore_writes_a_new_backup_that_the_restored_log_continues(s3, tmp_path):
    old, new = "s3://logs/before-restore", "s3://logs/after-restore"
    reader = s3 | {"AWS_ACCESS_KEY_ID": READ_ONLY_ACCESS_KEY}
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        patch(cluster.master, "small_segments")
        url = cluster.start_all().master.url
        with Client(url) as client:
            last_id = max(client.append("x" * 40_000).id for _ in range(7))
            cursor = f"{last_id + 1}-{next(client.read(after=0)).checkpoint[-8:]}"
        assert invoke("backup", old, "--url", url, env=s3).exit_code == 0
        assert invoke("trim", "--to", 5, "--yes", "--url", url).exit_code == 0
        assert invoke("backup", old, "--url", url, env=s3).exit_code == 0
        cluster.kill(MASTER)
        cluster.empty(MASTER)
        restore = ["restore", "--from", old, cluster.master.data, "--keep-cursors"]

        assert invoke(*restore, "--new-backup", new, env=reader).exit_code == 1
        assert invoke(*restore, "--new-backup", old, env=s3).exit_code == 1
        assert invoke(*restore, "--new-backup", new, env=s3).exit_code == 0

        cluster.start_all()
        with Client(url) as client:
            client.append("after the restore")
            assert [entry.message for entry in client.read(cursor)] == ["after the restore"]
            assert next(client.read()).id == 5
        assert invoke("backup", new, "--url", url, env=s3).exit_code == 0
    assert invoke("verify", new, cluster.master.data, env=s3).exit_code == 0
    ids = invoke("get", "--backup", new, "--json", env=s3).stdout.splitlines()
    assert len(ids) == last_id + 1
