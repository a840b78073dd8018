"""docs/guides/other-languages.md: its programs append once, survive a failover, and resume."""

from __future__ import annotations

import ast
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import httpx2
import pytest

from replog import Client
from tests.client.manual import snippets_of
from tests.project.source import ROOT
from tests.support.cluster import MASTER, ProcessCluster, clean_environment
from tests.support.joined_cluster import JoinedCluster
from tests.support.quiet_server import QuietServer
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, wait_until

TEXT = (ROOT / "docs/guides/other-languages.md").read_text()
PROGRAMS = {
    "js": ("orders.mjs", ["node", "orders.mjs"]),
    "go": ("orders.go", ["./orders"]),
    "java": ("Orders.java", ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "Orders.java"]),
}
"""The file name and the command of each program on the page, by language."""
(APPENDER,) = snippets_of(TEXT)


def save(directory: Path, languages: list[str]) -> None:
    """Save each program of the page in a separate directory."""
    for language in languages:
        name, _ = PROGRAMS[language]
        (directory / language).mkdir()
        shutil.copy(ROOT / "examples/languages" / name, directory / language)
    if "go" in languages:  # gccgo replaces `go run` because its package is a quarter of the size.
        subprocess.run(["gccgo", "-o", "orders", "orders.go"], cwd=directory / "go", check=True)


@contextmanager
def running(
    directory: Path,
    languages: list[str],
    run: str,
    login: dict[str, str],
    *,
    trusts_ca: bool = True,
) -> Iterator[dict[str, Path]]:
    """Run the programs until the block ends, and yield their output files by language."""
    outputs = {language: directory / language / run for language in languages}
    with ExitStack() as programs:
        for language in languages:
            name, command = PROGRAMS[language]
            trust = re.findall(rf"^    (\w+)=(\S+) .* {name}$", TEXT, re.MULTILINE)
            output = outputs[language]
            process = subprocess.Popen(
                command,
                cwd=directory / language,
                env=clean_environment(login | dict(trust if trusts_ca else ())),
                stdout=programs.enter_context(output.open("wb")),
                stderr=programs.enter_context(output.with_suffix(".errors").open("wb")),
            )
            programs.callback(process.wait)
            programs.callback(process.kill)
        yield outputs


def errors(outputs: dict[str, Path]) -> list[str]:
    return [one.with_suffix(".errors").read_text() for one in outputs.values()]


def wait_for_error(text: str, outputs: dict[str, Path]) -> None:
    wait_until(
        lambda: all(text in one for one in errors(outputs)),
        f"every program prints {text}",
        explain=lambda: "\n".join(errors(outputs)),
    )


def wait_for_cursors(directory: Path, next_id: int, outputs: dict[str, Path]) -> None:
    cursor_files = [directory / language / "cursor" for language in outputs]
    wait_until(
        lambda: all(
            one.exists() and one.read_text().startswith(f"{next_id}-") for one in cursor_files
        ),
        f"every saved cursor points to entry {next_id}",
        explain=lambda: "\n".join(errors(outputs)),
    )


@pytest.mark.parametrize(
    "languages",
    [
        pytest.param(["js"], marks=needs("node")),
        pytest.param(["go", "java"], marks=[needs("gccgo", "java"), pytest.mark.slow]),
    ],
    ids="-".join,
)
def test_each_program_appends_once_survives_a_failover_and_resumes(
    tmp_path: Path, languages: list[str]
) -> None:
    with JoinedCluster(tmp_path) as cluster, cluster.client() as client:
        login = cluster.create_token("orders", "append,read")
        save(tmp_path, languages)
        for language in languages:
            shutil.copy(tmp_path / "replog-ca.pem", tmp_path / language)
        with running(tmp_path, languages, "untrusted", login, trusts_ca=False) as outputs:
            wait_for_error("certificat", outputs)
        with running(tmp_path, languages, "first", login) as outputs:
            wait_for_cursors(tmp_path, 2, outputs)
            cluster.current_master().end(signal.SIGKILL)
            client.append("order 17 shipped")
            wait_for_cursors(tmp_path, 3, outputs)
        with running(tmp_path, languages, "second", login) as later_outputs:
            client.append("order 18 paid")
            wait_for_cursors(tmp_path, 4, later_outputs)
            cluster.run("tokens", "revoke", "orders")
            wait_for_error(": 401 ", later_outputs)
        stored = [entry.message for entry in client.read()]
        assert stored == ["order 17 paid", "order 17 shipped", "order 18 paid"]
        for language in languages:
            first, second = (
                run[language].read_text().splitlines() for run in (outputs, later_outputs)
            )
            assert [stored[0] in first[0], stored[1] in first[1], len(first)] == [True, True, 2]
            assert [stored[2] in second[0], len(second)] == [True, 1]


class FailingNode(BaseHTTPRequestHandler):
    """Fails in the way that the first segment of the path names."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.respond(429 if self.path.startswith("/limited/") else 200)

    def do_GET(self) -> None:
        if self.path.startswith("/hung/"):
            self.respond(200, missing_bytes=1)
            self.rfile.read()  # This returns when the program disconnects.
        else:  # An isolated node reports its lag only if it is asked to.
            self.respond(503 if "max_lag_ms=" in self.path else 200)

    def respond(self, status: int, missing_bytes: int = 0) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(2 + missing_bytes))
        self.send_header("Connection", "close")
        self.send_header("Retry-After", "1")
        self.send_header("Log-Next", "1")
        self.end_headers()
        self.wfile.write(b"[]")


@pytest.fixture
def failing_url() -> Iterator[str]:
    with QuietServer(("127.0.0.1", 0), FailingNode) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("languages", "faults"),
    [
        pytest.param(["js"], ["limited", "isolated"], marks=needs("node")),
        pytest.param(
            list(PROGRAMS),
            ["limited", "isolated", "hung"],
            marks=[needs("node", "gccgo", "java"), pytest.mark.slow],
        ),
    ],
    ids="-".join,
)
def test_each_program_leaves_failing_nodes_and_refuses_another_log(
    tmp_path: Path, failing_url: str, languages: list[str], faults: list[str]
) -> None:
    save(tmp_path, languages)
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        cluster.start_all()
        client.append("order 17 placed")
        urls = [*(f"{failing_url}/{fault}" for fault in faults), *cluster.urls]
        login = {"REPLOG_URL": ",".join(urls)}
        with running(tmp_path, languages, "first", login, trusts_ca=False) as outputs:
            wait_for_error("/limited: 429 ", outputs)
            wait_for_error("/isolated: 503 ", outputs)
            wait_for_cursors(tmp_path, 2, outputs)
            cluster.kill(MASTER)
            cluster.empty(MASTER)
            cluster.start_all()
            wait_for_error("/problems/other-log", outputs)


CALLS_WITH_HEADERS = """
const post = (body, headers) => request('/logs?topic=order-17', { method: 'POST', body, headers })
await post('placed', { 'If-Match': '"0"' })
await post('placed', { 'If-Match': '"0"' }).catch(error => console.log(error.status))
await post('paid', new Headers({ 'Idempotency-Key': 'paid' }))
await post('paid', [['Idempotency-Key', 'paid']])
await post('{"message": "shipped"}', { 'Content-Type': 'application/json' })
"""


@needs("node")
def test_javascript_sends_its_callers_headers_through_a_fixed_masters_secondary(tmp_path) -> None:
    source = (ROOT / "examples/languages/orders.mjs").read_text()
    definitions, _ = source.split("\nawait request(")
    with ProcessCluster(tmp_path, secondaries=1) as cluster, Client(cluster.urls) as client:
        printed = subprocess.check_output(
            ["node", "--input-type=module", "--eval", definitions + CALLS_WITH_HEADERS],
            env=clean_environment({"REPLOG_URL": cluster.start_all().urls[1], "NO_COLOR": "1"}),
            timeout=DEADLINE_S,
        )
        assert printed == b"412\n"
        assert [one.message for one in client.read(level="master")] == ["placed", "paid", "shipped"]


def test_python_appender_has_the_syntax_of_3_8() -> None:
    ast.parse(APPENDER, feature_version=(3, 8))


def test_python_appender_appends_once_across_a_failover_and_raises_a_refusal(tmp_path) -> None:
    (tmp_path / "appender.py").write_text(APPENDER)
    ((ca_file, arguments),) = re.findall(r"^    CA_FILE=(\S+) python3 (.*)$", TEXT, re.MULTILINE)

    def run(settings: dict[str, str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-S", *shlex.split(arguments)],  # -S hides the installed packages.
            cwd=tmp_path,
            env=clean_environment(settings | {"CA_FILE": ca_file}),
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )

    with JoinedCluster(tmp_path) as cluster, cluster.client() as client:
        login = cluster.create_token("orders", "append")
        assert run(login).stdout == "1\n"
        master = cluster.current_master()
        master.end(signal.SIGKILL)
        survivors = [url for url in cluster.urls if url != master.url]
        login["REPLOG_URL"] = ",".join([master.url, *survivors])
        assert run(login).stdout == "1\n"
        assert "RefusedError: (401, " in run(login | {"REPLOG_TOKEN": ""}).stderr
        assert [entry.message for entry in client.read(level="master")] == ["order 17 paid"]


@pytest.fixture
def load_append(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Callable]:
    """Return a function that loads the page's `append` for the given URLs."""

    def load(*urls: str) -> Callable:
        monkeypatch.setenv("REPLOG_URL", ",".join(f"{url}/" for url in urls))
        monkeypatch.delenv("REPLOG_TOKEN", raising=False)
        monkeypatch.delenv("CA_FILE", raising=False)
        path = tmp_path / "appender.py"
        path.write_text(APPENDER)
        return runpy.run_path(str(path))["append"]

    return load


class FailingProxy(BaseHTTPRequestHandler):
    """Responds with the status in the path. /lost stores the append, and drops the response."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        _, fault, path = self.path.split("/", 2)
        self.server.faults.append(fault)
        if fault == "lost":
            url = f"{self.server.node_url}/{path}"
            headers = dict(self.headers)
            httpx2.post(url, content=body, headers=headers, trust_env=False).raise_for_status()
            return
        self.send_response(int(fault))
        self.send_header("Location", f"{self.server.node_url}/{path}")
        self.send_header("Retry-After", "1")
        self.end_headers()


@contextmanager
def failing_proxy(node_url: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the proxy's URL, and the list of the faults that it has caused."""
    with QuietServer(("127.0.0.1", 0), FailingProxy) as server:
        server.node_url = node_url
        server.faults = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", server.faults
        finally:
            server.shutdown()


def test_python_appender_stores_once_after_a_lost_response(tmp_path, load_append) -> None:
    with ProcessCluster(tmp_path, secondaries=1) as cluster, Client(cluster.urls) as client:
        master_url, secondary_url = cluster.start_all().urls
        with failing_proxy(master_url) as (proxy_url, faults):
            planned = ["lost", "202", "408", "429", "503"]
            append = load_append(*(f"{proxy_url}/{fault}" for fault in planned), secondary_url)
            assert append("Käse bezahlt", key="käse-1", topic="orders") == 1
            assert append("shipped", key="käse-2") == 2
            assert faults == planned, "the second append starts at the node that worked"
        stored = list(client.read(level="master"))
        assert [entry.message for entry in stored] == ["Käse bezahlt", "shipped"]
        assert stored[0].topic == "orders"


@pytest.mark.parametrize("status", [302, 307, 422])
def test_python_appender_raises_a_redirect_or_refusal_at_once(
    load_append, failing_url: str, status: int
) -> None:
    with failing_proxy(failing_url) as (proxy_url, faults):
        append = load_append(f"{proxy_url}/{status}")
        with pytest.raises(Exception, match=str(status)) as raised:
            append("order 17 paid", key="order-17-paid")
    assert (raised.typename, raised.value.args[0]) == ("RefusedError", status)
    assert faults == [str(status)]


def test_python_appender_times_out_while_the_append_is_pending(load_append, failing_url) -> None:
    with failing_proxy(failing_url) as (proxy_url, _):
        append = load_append(f"{proxy_url}/202")
        with pytest.raises(TimeoutError):
            append("order 17 paid", key="order-17-paid", retry_for_s=0)
