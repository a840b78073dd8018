"""`replog init` and `replog join` set up one node, which can grow to three."""

import json
import shutil
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

from replog.cli.output import ExitCode
from replog.cli.provisioning import running_cluster
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.cluster import replog
from tests.support.joined_cluster import JoinedNode
from tests.support.waiting import DEADLINE_S, wait_until


def join(node, *options):
    secret = Path("cluster.secret").read_text()
    return invoke("join", node.url, "--dir", node.directory, *options, stdin=secret)


def run(*arguments, settings=None):
    done = replog(*arguments, settings=settings)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def reports(text, *options, settings=None):
    """Return whether `replog doctor` fails with this text."""
    done = replog("doctor", *options, settings=settings)
    return done.returncode != 0 and text in " ".join(done.stdout.split())


def test_single_node_grows_and_its_secret_cannot_then_split_the_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    a, b, c = (JoinedNode(str(port), tmp_path, port) for port in free_ports(3))
    assert invoke("init", a.url).stderr.count("no failover") == 1
    monkeypatch.setattr(running_cluster, "LISTEN_S", 0.01)
    with ExitStack() as cleanup:
        for node, options in ((a, []), (b, ["--new"]), (c, ["--new"])):
            assert join(node, *options).exit_code == 0
            node.start()
            cleanup.callback(node.end, signal.SIGKILL)
        lines = run("tokens", "create", "me", "admin", "--config", a.config).splitlines()
        admin = dict(line.split("=", 1) for line in lines)
        assert run("append", "alone", settings=admin) == "1\n"
        assert json.loads(run("doctor", "--json", settings=admin))["findings"] == []
        assert "WARNING" not in a.log_path.read_text()
        assert join(a).exit_code == 0, "the command can be repeated while the node runs"

        c.end(signal.SIGKILL)
        a.end(signal.SIGTERM)
        a.start("--failover", "on", "--secondary", b.url, "--secondary", c.url)
        run("tokens", "--config", a.config)  # This command waits for a node that is starting.
        assert run("append", "on two nodes", settings=admin) == "2\n"
        waiting = replog("status", "--wait", "--config", a.config, "--timeout", "0")
        assert waiting.returncode != 0
        assert "failover is not active" in waiting.stderr
        c.start()
        admin["REPLOG_URL"] = f"{a.url},{b.url},{c.url}"
        run("status", "--wait", settings=admin)
        a.end(signal.SIGKILL)
        assert run("append", "without the first node", settings=admin) == "3\n"

        b.end(signal.SIGKILL)  # One survivor is enough, although it cannot be the master.
        shutil.rmtree(a.directory)
        monkeypatch.setattr(running_cluster, "LISTEN_S", DEADLINE_S)
        refused = join(a)
        assert (refused.exit_code, a.directory.exists()) == (ExitCode.ENVIRONMENT, False)
        assert "add --new" in refused.stderr

        c.end(signal.SIGKILL)  # Now `join` cannot tell that the cluster has grown.
        monkeypatch.setattr(running_cluster, "LISTEN_S", 0.01)
        assert join(a).exit_code == 0
        a.start()
        c.start()
        wait_until(lambda: reports("runs alone", "--config", a.config), "the new node objects")
        wait_until(
            lambda: reports("that node has another log", settings=admin), "the cluster objects"
        )
        assert "token is unknown" in replog("append", "x", "--url", a.url, settings=admin).stderr
        assert join(a, "--new").exit_code == ExitCode.ENVIRONMENT


def test_single_node_with_an_empty_disk_advises_a_restore(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(running_cluster, "LISTEN_S", 0.01)
    node = JoinedNode("a", tmp_path, free_ports(1)[0])
    invoke("init", node.url)
    join(node)
    node.start()
    try:
        run("tokens", "create", "me", "admin", "--config", node.config)
        node.end(signal.SIGKILL)
        shutil.rmtree(node.data)
        node.start()
        wait_until(lambda: "#restore-a-backup" in node.output(), "the node warns")
    finally:
        node.end(signal.SIGKILL)


def test_single_node_is_not_set_up_if_join_cannot_listen_for_other_nodes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        node = JoinedNode("a", tmp_path, other_program.getsockname()[1])
        invoke("init", node.url)
        refused = join(node)
    assert (refused.exit_code, node.directory.exists()) == (ExitCode.ENVIRONMENT, False)
    assert "cannot listen" in refused.stderr
