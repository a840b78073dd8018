"""Every reader of a lost entry is told where to resume, and every other reader continues."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event

import pytest

from replog import Client, OtherLogError
from replog.tools.webhook.sender import LogOrigins
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, replog, wait_live
from tests.support.lost_entries import append, cursor_at_end, read_on
from tests.support.previous_release import MixedCluster
from tests.support.waiting import DEADLINE_S, wait_until


def promote(cluster, name, *secondaries):
    """Start a stopped secondary as a fixed master, with the marker file."""
    node = cluster.node[name]
    node.role = "master"
    node.options += tuple(word for one in secondaries for word in ("--secondary", cluster.url(one)))
    (node.data / "take-over").touch()
    cluster.start(name)
    cluster.wait_ready(name)


def connect(cluster, name):
    return Client(cluster.url(name), retry_for=DEADLINE_S)


def is_undamaged(cluster, name):
    return not cluster.request(name, "GET", "/health").json()["damage"]


def test_two_take_overs_a_crash_and_a_restore_tell_all_readers_apart(tmp_path):
    cursors = {}
    with ProcessCluster(tmp_path) as cluster:
        cluster.start_all()
        with connect(cluster, MASTER) as client:
            first = append(client, "first", 2, w="all")
            cursors["first"] = cursor_at_end(client)
            cluster.kill(S1)
            cluster.kill(S2)
            append(client, "lost first", 3, w=1)
            cursors["lost first"] = cursor_at_end(client)
        cluster.kill(MASTER)

        cluster.start(S2)
        promote(cluster, S1, S2)
        cluster.kill(S1)  # No batch has stored the new id yet.
        cluster.start(S1)
        with connect(cluster, S1) as client:
            second = append(client, "second", 2, w="all")
            cursors["second"] = cursor_at_end(client)
            cluster.kill(S2)
            append(client, "lost second", 3, w=1)
            cursors["lost second"] = cursor_at_end(client)
        cluster.kill(S1)

        promote(cluster, S2)
        backup = tmp_path / "backup"
        take_backup = ("backup", backup, "--url", cluster.url(S2))
        assert replog(*take_backup).returncode == 0  # The next run continues across the new id.
        with connect(cluster, S2) as client:
            third = append(client, "third", 6, w=1)
            cursors["third"] = cursor_at_end(client)
            expected = {
                "first": (second + third, False),
                "lost first": (second + third, True),
                "second": (third, False),
                "lost second": (third, True),
                "third": ([], False),
            }
            assert {name: read_on(client, at) for name, at in cursors.items()} == expected
            assert [entry.message for entry in client.read()] == first + second + third
            assert client.consumers() == []
        assert replog(*take_backup).returncode == 0

        for name, (_, is_refused) in expected.items():
            found = replog("get", "--backup", backup, "--from", cursors[name])
            assert ("may have been lost" in found.stderr) is is_refused, found.stderr
            assert bool(found.returncode) is is_refused, found.stderr
        refused = replog(
            "restore", "--from", backup, "--to-id", cursors["lost first"], tmp_path / "x"
        )
        assert "may have been lost" in refused.stderr

        cluster.stop(S2)
        cluster.empty(S2)
        restored = replog("restore", "--from", backup, cluster.node[S2].data, "--keep-cursors")
        assert restored.returncode == 0, restored.stderr
        cluster.start(S2)
        with connect(cluster, S2) as client:
            assert {name: read_on(client, at) for name, at in cursors.items()} == expected


def test_running_readers_continue_after_a_promotion_unless_they_saw_a_lost_entry(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        with Client(cluster.urls, retry_for=DEADLINE_S) as client:
            client.append("kept", topic="quiet", w="all")
            cluster.kill(S1)
            client.append("lost", w=1)
            everything, quiet = client.follow(1), client.follow(1, topic="quiet")
            assert [next(everything).message, next(everything).message] == ["kept", "lost"]
            assert next(quiet).message == "kept"
            cluster.kill(MASTER)
            promote(cluster, S1)
            with connect(cluster, S1) as writer:
                for message in ("new 2", "new 3"):
                    writer.append(message, topic="quiet")
            assert next(quiet).message == "new 2"
            with pytest.raises(OtherLogError) as refusal:
                next(everything)
            assert next(client.follow(refusal.value.resume)).message == "new 2"


def test_lossless_promotion_stops_no_program_and_changes_no_identity(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster, ThreadPoolExecutor() as threads:
        cluster.start_all()
        handled = []
        stop = Event()

        def checkpoint():
            return handled[-1].checkpoint if handled else 0

        def consume():
            with Client(cluster.urls, retry_for=DEADLINE_S) as client:
                client.consume("mailer", handled.append, after=checkpoint, stop=stop)

        def wait_for_entries(count):
            wait_until(lambda: len(handled) == count, f"{count} entries are handled")

        def webhook_ids(name):
            origins = LogOrigins(**cluster.request(name, "GET", "/origins").json())
            return [origins.webhook_id(entry_id) for entry_id in (1, 2)]

        holder_and_standby = [threads.submit(consume) for _ in range(2)]
        try:
            with connect(cluster, MASTER) as client:  # It learns the other URL from the master.
                client.append("old", w="all")
                wait_for_entries(1)
                ids_before = webhook_ids(MASTER)
                cluster.stop(MASTER)
                cluster.stop(S1)
                promote(cluster, S1)
                client.append("new")
            wait_for_entries(2)
        finally:
            stop.set()
        for process in holder_and_standby:
            process.result()
        assert [entry.message for entry in handled] == ["old", "new"]
        ids_after = webhook_ids(S1)
        assert ids_after[0] == ids_before[0]
        assert ids_after[1] != ids_before[1]
        assert "restore" not in replog("doctor", "--url", cluster.url(S1)).stdout


@pytest.mark.parametrize("accepts_loss", [True, False])
def test_majority_that_lost_committed_entries_stops_their_readers(tmp_path, accepts_loss):
    """The winner has no flag, either because nobody had one or because a restart has ended it.

    An election needs no flag only if every node has forgotten that the entries were committed.
    """
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all()
        cluster.wait_voting(*cluster.nodes)
        with connect(cluster, MASTER) as client:
            append(client, "kept", 2, w="all")
            cluster.stop(S2)
            append(client, "lost", 2, w=2)
            lost_cursor = cursor_at_end(client)
        for name in (S1, MASTER):
            cluster.stop(name)
            [segment] = cluster.node[name].segment_files()
            data = segment.read_bytes()
            segment.write_bytes(data[: data.rfind(b"\n", 0, data.index(b'"lost 0"')) + 1])

        (cluster.node[S1].data / "marks").unlink()
        if accepts_loss:
            (cluster.master.data / "accept-loss").touch()
        else:
            (cluster.master.data / "marks").unlink()
        for name in (S1, MASTER):
            cluster.start(name)
            wait_live(cluster, name)
            wait_until(partial(is_undamaged, cluster, name), f"{name} reports no damage")
            cluster.stop(name)
        for name in cluster.nodes:
            cluster.start(name)
        with connect(cluster, cluster.wait_for_master()) as client:
            new = append(client, "new", 4, w="majority")
            messages, is_refused = read_on(client, lost_cursor)
        assert is_refused
        assert messages[-len(new) :] == new


def test_import_through_a_secondary_refuses_only_the_file_that_a_promotion_lost(tmp_path):
    kept, lost = tmp_path / "kept", tmp_path / "lost"
    kept.write_text('{"n":1}\n')
    lost.write_text('{"n":2}\n')
    with ProcessCluster(tmp_path) as cluster:

        def run_import(name, *arguments):
            state = tmp_path / "state"
            return replog("import", *arguments, "--state", state, "--url", cluster.url(name))

        cluster.start_all()
        assert run_import(MASTER, kept, "-w", "all").returncode == 0
        cluster.kill(S1)
        cluster.kill(S2)
        assert run_import(MASTER, lost, "-w", "1").returncode == 0
        cluster.kill(MASTER)
        cluster.start(S2)
        promote(cluster, S1, S2)
        cluster.wait_ready(S2)
        assert "1 had already been imported" in run_import(S2, kept).stdout
        refused = run_import(S2, lost)
        assert refused.returncode == 2
        assert "has lost entries" in refused.stderr


@pytest.mark.slow
def test_previous_release_uses_the_id_from_a_take_over_by_this_release(tmp_path):
    with MixedCluster(tmp_path, previous=[MASTER, S2], failover=False) as cluster:
        cluster.start_all()
        with cluster.client(MASTER) as client:
            append(client, "kept", 2, w="all")
            kept_cursor = cursor_at_end(client)
            cluster.kill(S1)
            cluster.kill(S2)
            append(client, "lost", 2, w=1)
            lost_cursor = cursor_at_end(client)
        cluster.kill(MASTER)
        cluster.start(S2)
        promote(cluster, S1, S2)
        with cluster.client(S1) as client:
            new = append(client, "new", 4, w="all")
            new_cursor = cursor_at_end(client)
            assert read_on(client, kept_cursor) == (new, False)
            assert read_on(client, lost_cursor) == (new, True)
        assert "differ" not in replog("doctor", "--url", cluster.url(S1)).stdout
        with cluster.client(S2) as client:
            assert read_on(client, new_cursor) == ([], False)
            assert read_on(client, lost_cursor) == (new, True)
