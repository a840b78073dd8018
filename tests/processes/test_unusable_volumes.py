"""What nodes and commands do if a volume is not mounted, or cannot hold the topic index."""

import signal

import pytest

from replog.common.exit_codes import ExitCode
from replog.storage import mounts
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.joined_cluster import JoinedCluster
from tests.support.patched import patch
from tests.support.waiting import wait_until


@pytest.fixture
def list_in_fstab(tmp_path, monkeypatch):
    """Return a function that sets the mount points in fstab, none of which is mounted."""
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(mounts, "CURRENT_MOUNTS", tmp_path / "mounts")
    mounts.CURRENT_MOUNTS.write_text("/dev/sda1 / ext4 rw\n")

    def list_in_fstab(*points):
        escaped = (str(point).replace(" ", r"\040") for point in points)
        mounts.FSTAB.write_text("".join(f"/dev/sdb {point} ext4\n" for point in escaped))

    return list_in_fstab


@pytest.fixture
def single(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        yield cluster


def test_node_creates_no_log_on_an_unmounted_disk_but_opens_one(single, list_in_fstab, tmp_path):
    node = single.master
    patch(node, "unmounted_disk", MOUNT_TABLES=str(tmp_path))
    list_in_fstab(node.data)
    node.start()
    assert node.wait_for_exit() == ExitCode.ENVIRONMENT
    assert f"lists a disk at {node.data}, but that disk is not mounted" in node.output()
    assert not node.data.exists()

    list_in_fstab()
    single.start_all().stop(MASTER)
    list_in_fstab(node.data)
    single.start_all()


def test_commands_create_nothing_on_an_unmounted_disk_but_continue(single, list_in_fstab, tmp_path):
    disk, url = tmp_path / "disk", ("--url", single.start_all().master.url)
    assert invoke("append", "paid", *url).exit_code == 0
    assert invoke("backup", tmp_path / "source", *url).exit_code == 0
    backup = ("backup", disk / "backup", "--track", "nas", *url)
    notary = ("notary", disk / "notary", "--once", *url)
    restore = ("restore", "--from", tmp_path / "source", disk / "data")

    list_in_fstab(disk)
    for command in (backup, notary, restore):
        result = invoke(*command)
        assert result.exit_code == ExitCode.ENVIRONMENT, result.output
        assert "is not mounted" in result.stderr
    assert not disk.exists()
    assert single.request(MASTER, "GET", "/consumers").json() == []

    for points in ((), (disk,)):
        list_in_fstab(*points)
        assert [invoke(*command).exit_code for command in (backup, notary)] == [0, 0]


def test_joined_node_warns_if_its_data_directory_has_become_empty(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        node = cluster.node["a"]
        warning = f"If the volume of {node.data} is not mounted"
        node.end(signal.SIGTERM)
        node.start()
        cluster.wait_live("a")
        assert not any("has run before" in one.output() for one in cluster.node.values())

        node.end(signal.SIGTERM)
        node.data.rename(tmp_path / "unmounted")
        node.start()
        wait_until(lambda: warning in node.output(), "the node warns", explain=cluster.explain)


def test_doctor_reports_the_topic_index_for_as_long_as_it_is_unusable(single):
    index, url = single.master.data / "topics.db", ("--url", single.master.url)
    index.mkdir(parents=True)
    single.start_all()
    assert invoke("append", "paid", "--topic", "orders", *url).exit_code == 0
    assert single.request(MASTER, "GET", "/topics").status_code == 503
    result = invoke("doctor", *url)
    assert result.exit_code == ExitCode.ENVIRONMENT
    assert f"the topic index in {index} cannot be used" in result.stdout

    index.rmdir()
    wait_until(lambda: invoke("doctor", *url).exit_code == 0, "the finding is gone")
    wait_until(lambda: single.request(MASTER, "GET", "/topics").is_success, "topics work")
