"""A cluster whose disks all fill can restart, elect a master and trim, and then resumes."""

import re
import shlex
from contextlib import ExitStack

import pytest

import replog
from tests.cli.runner import invoke
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, wait_live
from tests.support.patched import patch
from tests.support.prerequisites import MOUNTS
from tests.support.skips import require
from tests.support.small_disk import small_disk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MESSAGE = 20_000 * "x"


@pytest.mark.parametrize(
    ("failover", "master_size"), [(True, "2m"), (True, "8m"), (False, "2m")], ids=str
)
def test_full_cluster_restarts_trims_and_resumes(tmp_path, failover, master_size):
    require(MOUNTS)
    with ExitStack() as stack:
        sizes = {MASTER: master_size, S1: "2m", S2: "2m"}
        disks = [
            stack.enter_context(small_disk(tmp_path / name, size=size))
            for name, size in sizes.items()
        ]
        cluster = stack.enter_context(ProcessCluster(tmp_path, failover=failover))
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all()
        if failover:
            cluster.wait_voting()

        def append():
            return scenarios.try_append(cluster, MESSAGE, w="majority")

        def wait_for_status(status):
            wait_until(lambda: append().status_code == status, str(status), explain=cluster.explain)

        wait_for_status(507)
        for name in cluster.nodes:
            cluster.kill(name)
        for name, disk in zip(cluster.nodes, disks, strict=True):
            disk.fill(leave=0)
            cluster.start(name)
        for name in cluster.nodes:
            wait_live(cluster, name)
        wait_for_status(507)
        metrics = [cluster.request(name, "GET", "/metrics").text for name in cluster.nodes]
        assert any("replog_disk_full 1.0" in text for text in metrics)

        last_id = max(scenarios.last_id(cluster, name) for name in cluster.nodes)
        trimmed = cluster.request(MASTER, "POST", "/trim", f'{{"to": {last_id}}}')
        assert trimmed.status_code in {200, 202}, trimmed.text
        wait_for_status(200)
        with replog.Client(cluster.urls) as client:
            assert client.append("on every node", w="all").id > last_id


def test_full_secondary_follows_a_new_master_and_forwards_appends(tmp_path):
    require(MOUNTS)
    with (
        small_disk(tmp_path / S1, size="2m") as disk,
        ProcessCluster(tmp_path, failover=True) as cluster,
    ):
        cluster.start_all().wait_voting()
        cluster.kill(MASTER)
        cluster.kill(S2)
        disk.fill(leave=0)
        cluster.start(MASTER)
        cluster.start(S2)
        body = f'{{"message": "{MESSAGE}"}}'

        def is_forwarded():
            return cluster.request(S1, "POST", "/logs", body).status_code == 200

        wait_until(
            lambda: is_forwarded() and not scenarios.is_ready(cluster, S1),
            "S1 forwards appends after it has fallen behind",
            explain=cluster.explain,
        )
        disk.free()
        cluster.wait_ready(S1)


def test_full_secondary_reports_its_lag_and_refuses_reads_that_must_be_fresh(tmp_path):
    require(MOUNTS)
    with (
        small_disk(tmp_path / S1, size="2m"),
        ProcessCluster(tmp_path, failover=True) as cluster,
    ):
        cluster.start_all().wait_voting()
        cluster.wait_ready(S1, "/readyz?caught_up=1")  # S1 reports no lag before that.
        with replog.Client(cluster.urls) as writer:
            for _ in range(150):  # These 3 MB cannot fit on S1, even in its reserve.
                last_id = writer.append(MESSAGE).id

        def lag_s():
            return float(cluster.request(S1, "GET", "/logs?last=1").headers["Log-Lag"])

        wait_until(lambda: lag_s() > 1, "S1 reports its lag", explain=cluster.explain)
        for query in ("level=master", "max_lag_ms=1000"):
            response = cluster.request(S1, "GET", f"/logs?last=1&timeout=0.2&{query}")
            assert response.status_code == 503, response.text
        for _ in range(20):  # Each client starts at a random node.
            with replog.Client(cluster.urls) as reader:
                assert [entry.id for entry in reader.read(last=1, level="master")] == [last_id]


def test_awaited_consumer_ends_the_outage_of_a_restarted_full_cluster(tmp_path):
    require(MOUNTS)
    options = ["--keep-bytes", "100KB", "--keep-for", "mailer"]
    with ExitStack() as stack:
        disks = [
            stack.enter_context(small_disk(tmp_path / name, size="2m")) for name in (MASTER, S1, S2)
        ]
        cluster = ProcessCluster(
            tmp_path,
            failover=True,
            master_options=options,
            secondary_options={S1: options, S2: options},
        )
        stack.enter_context(cluster)
        for node in cluster.node.values():
            patch(node, "small_segments", "no_minimum_age", "frequent_retention")
        cluster.start_all().wait_voting()

        def append():
            body = f'{{"message": "{MESSAGE}"}}'
            return cluster.request(MASTER, "POST", "/logs?topic=mail&timeout=1", body).status_code

        wait_until(lambda: append() == 507, "the disks are full", explain=cluster.explain)
        for name in cluster.nodes:
            cluster.stop(name)
        for name, disk in zip(cluster.nodes, disks, strict=True):
            disk.fill(leave=0)
            cluster.start(name)
        handled = []
        with replog.Client(cluster.urls) as client:
            client.consume(
                "mailer", lambda entry: handled.append(entry.id), topic="mail", until_now=True
            )
        assert len(handled) > 50
        assert handled == list(range(1, len(handled) + 1))
        wait_until(lambda: append() == 200, "appends resume", explain=cluster.explain)


def test_advice_for_a_retired_backup_ends_the_outage(tmp_path):
    require(MOUNTS)
    with (
        small_disk(tmp_path / MASTER, size="2m"),
        ProcessCluster(
            tmp_path, secondaries=0, master_options=["--keep-bytes", "100KB"]
        ) as cluster,
    ):
        patch(cluster.master, "small_segments", "no_minimum_age", "frequent_retention")
        url = cluster.start_all().master.url
        assert invoke("backup", tmp_path / "copy", "--track", "nas", "--url", url).exit_code == 0

        def append():
            return cluster.request(MASTER, "POST", "/logs", f'{{"message": "{MESSAGE}"}}')

        def is_backup_named():
            # Until the detail says "out of space", the first failed write blocks all other writes.
            response = append()
            return "out of space" in response.text and "backup:nas" in response.text

        wait_until(is_backup_named, "the 507 names the backup", explain=cluster.explain)
        findings = invoke("doctor", "--url", url).stdout
        refusal = append()
        assert refusal.status_code == 507
        assert "keep_for" not in findings + refusal.text
        command = re.search(r"replog (consumers delete .*)", findings)[1]
        assert invoke(*shlex.split(command)).exit_code == 0
        wait_until(lambda: append().status_code == 200, "appends resume", explain=cluster.explain)


def test_node_that_starts_on_a_full_disk_serves_topics_that_it_has_not_indexed(tmp_path):
    require(MOUNTS)
    with (
        small_disk(tmp_path / MASTER, size="4m") as disk,
        ProcessCluster(tmp_path, secondaries=0) as cluster,
    ):
        patch(cluster.master, "small_segments")
        path = cluster.master.data / "topics.db"

        def append_and_stop(count):
            with replog.Client(cluster.start_all().urls) as client:
                for _ in range(count):
                    client.append(MESSAGE, topic="mail")
                list(client.read(topic="mail"))
            cluster.stop(MASTER)
            return path.read_bytes()

        old_index = append_and_stop(5)
        assert append_and_stop(15) != old_index
        path.write_bytes(old_index)
        disk.fill(leave=0)
        cluster.start(MASTER)
        wait_live(cluster, MASTER)
        with replog.Client(cluster.urls) as client:
            assert len(list(client.read(topic="mail"))) == 20
