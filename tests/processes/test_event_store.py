"""docs/guides/event-store.md and its service, examples/wallets."""

import random
import re
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import httpx2
import pytest

from replog import Client, OtherLogError
from replog.testing import free_ports
from tests.client.manual import snippets_of
from tests.project.source import ROOT
from tests.support.cluster import MASTER, ProcessCluster, call, clean_environment, replog, responds
from tests.support.documented_output import matches_documented
from tests.support.patched import patch
from tests.support.tools import needs
from tests.support.variants import slow_except
from tests.support.waiting import DEADLINE_S, wait_until

GUIDE = (ROOT / "docs/guides/event-store.md").read_text()
README = (ROOT / "examples/wallets/README.md").read_text()
LOCAL_URLS = "http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002"
WALLETS = ("a", "b", "c")
PAYMENTS = 60


@pytest.fixture
def http():
    """A client for the address at which `service` listens."""
    url = f"http://127.0.0.1:{free_ports(1)[0]}/wallets"
    with httpx2.Client(base_url=url, timeout=DEADLINE_S, trust_env=False) as client:
        yield client


@contextmanager
def service(cluster, http, database):
    """Run the guide's command, and kill it at the end."""
    port = http.base_url.port
    command = re.search(r"\.venv/bin/(uvicorn .*)", README)[1].replace("8080", str(port)).split()
    settings = {"REPLOG_URL": ",".join(cluster.urls), "WALLETS_DB": str(database)}
    with subprocess.Popen(
        [sys.executable, "-m", *command], cwd=ROOT, env=clean_environment(settings)
    ) as process:
        try:
            wait_until(lambda: responds(f"http://127.0.0.1:{port}/docs"), "the service is up")
            yield
        finally:
            process.kill()


def output_of(*command, cwd=None):
    done = subprocess.run(
        command, cwd=cwd, env=clean_environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@needs("curl")
def test_guide_prints_the_documented_output_each_time(tmp_path, http):
    script, documented = re.search(r"(?s)```sh\n(.*?)```\n```text\n(.*?)```", README).groups()
    with (
        ProcessCluster(tmp_path, secondaries=0) as cluster,
        service(cluster.start_all(), http, tmp_path / "live.db"),
    ):
        program = "\n".join(snippets_of(GUIDE)).replace(LOCAL_URLS, cluster.urls[0])
        for _ in range(2):
            printed = output_of(sys.executable, "-c", program, cwd=tmp_path).splitlines()
            assert printed == re.findall(r"print\(.*\) +# (.*)", program)
            output = output_of("sh", "-c", script.replace("8080", str(http.base_url.port)))
            assert matches_documented(output, documented), output


def test_name_from_a_caller_cannot_select_other_accounts_in_the_guide(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        program = {}
        exec(snippets_of(GUIDE)[0].replace(LOCAL_URLS, cluster.start_all().urls[0]), program)
        with program["client"]:
            # Only a read that includes account-7 would find this command, and return "booked".
            for name in ("account-8&topic=account-7", "account-8,account-7", "account-%2A"):
                assert program["book"](name, "c2", -80) == "refused"
            with pytest.raises(ValueError, match="other accounts"):
                program["book"]("account-*", "c2", -80)


def run_read_model(program, client):
    variables = {"client": client}
    try:
        exec(program, variables)
    finally:
        for value in variables.values():
            if isinstance(value, sqlite3.Connection):
                value.close()


def test_read_model_of_the_guide_is_rebuilt_as_documented(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    program = snippets_of(GUIDE)[1]
    command = re.search(r"`replog\s+(consumers\s+delete[^`]*)`", GUIDE)[1].split()
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        cluster.start_all()
        client.append_many([{"cents": 1}, {"cents": 2}], topic="account-7")
        run_read_model(program, client)
        (tmp_path / "totals.db").unlink()
        assert replog(*command, "--url", cluster.master.url).returncode == 0
        run_read_model(program, client)
    assert capsys.readouterr().out.splitlines() == ["[('account-7', 3)]"] * 2


def test_earlier_read_model_and_that_of_the_guide_count_once_in_one_file(tmp_path, capsys):
    path = str(tmp_path / "app.db")
    earlier = (ROOT / "tests/processes/earlier_read_model.txt").read_text()
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        cluster.start_all()
        for total in (1, 2):
            client.append({"cents": 1}, topic="account-7")
            run_read_model(earlier.replace(":memory:", path), client)
            run_read_model(snippets_of(GUIDE)[1].replace("{name}.db", path), client)
            assert capsys.readouterr().out.splitlines() == [f"[('account-7', {total})]"] * 2


def test_command_of_the_guide_stores_nothing_if_the_log_is_replaced_after_its_read(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as other:
        variables = {}
        exec(snippets_of(GUIDE)[0].replace(LOCAL_URLS, cluster.start_all().urls[0]), variables)
        with variables["client"] as client:

            def read_and_replace_log(**options):
                entries = list(client.read(**options))
                cluster.kill(MASTER)
                cluster.empty(MASTER)
                cluster.start_all()
                other.append_many(["a", "b", "c"])
                return entries

            variables["client"] = SimpleNamespace(read=read_and_replace_log, append=client.append)
            with pytest.raises(OtherLogError):
                variables["book"]("account-7", "c4", -20)
        assert list(other.read(topic="account-7")) == []


def test_copy_of_the_service_passes_its_own_tests(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    copy = shutil.copytree(
        ROOT / "examples/wallets", tmp_path / "copy", ignore=shutil.ignore_patterns("__pycache__")
    )
    options = ("-p", "anyio.pytest_plugin", "--basetemp", tmp_path / "temporary")
    output_of(sys.executable, "-m", "pytest", *options, cwd=copy)


def submit(http, wallet, command_id, change):
    """Repeat a command until it is decided. Return its event's id, or None if it was refused."""

    def attempt():
        with suppress(httpx2.TransportError):
            response = http.put(f"/{wallet}/commands/{command_id}", json=change)
            return None if response.status_code == 503 else response

    response = wait_until(attempt, f"command {command_id} is decided")
    assert response.status_code in {200, 409}, response.text
    return response.json().get("id")


def replay(entries):
    """Compute the balances independently of the service, and check that none was ever negative."""
    balances = Counter()
    for entry in entries:
        wallet, change = entry.topic.removeprefix("wallet/"), entry.json()["change"]
        balances[wallet] += change.get("cents", 0) * (-1 if change["type"] == "withdrawal" else 1)
        assert balances[wallet] >= 0, entry
    return dict(balances)


@pytest.mark.parametrize("mode", slow_except(["failover", "fixed"], "failover"))
def test_each_command_counts_once_while_the_master_and_the_service_are_killed(tmp_path, http, mode):
    rng = random.Random(1)
    payments = [
        (rng.choice(WALLETS), str(number), {"type": kind, "cents": rng.randrange(1, 100)})
        for number, kind in enumerate(rng.choices(["deposit", "withdrawal"], k=PAYMENTS))
    ]
    sent = []

    def send_twice(commands):
        sent.extend(
            (one[1], threads.submit(submit, http, *one)) for one in commands for _ in range(2)
        )

    def send_around(kill, commands):
        """Queue `kill` among the commands, so that it meets the requests of the other threads."""
        send_twice(commands[:10])
        killed = threads.submit(kill)
        send_twice(commands[10:])
        killed.result()

    def served_balances():
        return {one: http.get(f"/{one}?min_id={entries[-1].id}").json()["cents"] for one in WALLETS}

    with ProcessCluster(tmp_path, failover=mode == "failover") as cluster, ExitStack() as stack:
        cluster.start_all()
        if mode == "failover":
            cluster.wait_voting()
        client = stack.enter_context(Client(cluster.urls))
        threads = ThreadPoolExecutor(4)
        stack.callback(threads.shutdown, cancel_futures=True)
        with ExitStack() as first_service:
            first_service.enter_context(service(cluster, http, tmp_path / "live.db"))
            for wallet in WALLETS:
                opening = (wallet, "open", {"type": "opening", "username": wallet})
                assert submit(http, *opening) == submit(http, *opening)
            send_around(first_service.close, payments[: PAYMENTS // 2])
        with service(cluster, http, tmp_path / "live.db"):
            master = cluster.current_master()
            send_around(lambda: cluster.kill(master), payments[PAYMENTS // 2 :])
            if mode == "fixed":
                cluster.start(MASTER)
            accepted = {
                (command_id, future.result()) for command_id, future in sent if future.result()
            }
            entries = list(client.read(topic="wallet/*", after=0, level="master"))
            assert served_balances() == replay(entries)
        with service(cluster, http, tmp_path / "rebuilt.db"):
            assert served_balances() == replay(entries)
            for wallet, cents in replay(entries).items():
                assert not submit(http, wallet, "all", {"type": "withdrawal", "cents": cents + 1})
                assert submit(http, wallet, "one", {"type": "deposit", "cents": 1})
                assert submit(http, wallet, "all", {"type": "withdrawal", "cents": cents + 1})
    assert {(one.json()["command_id"], one.id) for one in entries[len(WALLETS) :]} == accepted
    assert PAYMENTS / 2 < len(dict(accepted)) == len(accepted)


@pytest.mark.slow
def test_service_stores_nothing_after_a_trim_and_reports_a_stopped_read_model(tmp_path, http):
    opening = {"type": "opening", "username": "shop"}
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        patch(cluster.master, "small_segments")
        with service(cluster.start_all(), http, tmp_path / "live.db"):
            assert submit(http, "a", "open", opening)
            last_id = max(client.append("x" * 100_000).id for _ in range(3))
            assert call("POST", f"{cluster.urls[0]}/trim", body=f'{{"to":{last_id}}}').is_success
            wait_until(lambda: client.status().master.first_id > 2, "the log is trimmed")
            assert http.put("/b/commands/open", json=opening).status_code == 500
            assert client.append({"erased": True}, topic="wallet/a").id == last_id + 1
            wait_until(lambda: http.get("/a").status_code == 503, "queries fail")
