"""Real senders, configured as in docs/guides/ingest-recipes.md, on a cluster with TLS and tokens.

The senders get no proxy or exporter settings from the environment.
"""

import itertools
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from base64 import b64encode
from contextlib import contextmanager, suppress
from urllib.error import HTTPError

import httpx2
import pytest
from google.rpc.status_pb2 import Status

from replog.http.limits import Limits
from replog.testing import LocalCluster, free_ports
from tests.cli.runner import invoke
from tests.project.source import ROOT
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.joined_cluster import JoinedCluster
from tests.support.previous_release import MixedCluster
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, wait_until

GUIDE = (ROOT / "docs/guides/ingest-recipes.md").read_text()
ROLES = {"admin": "admin", "shipper": "append", "narrow": "append:own-", "other": "append:their-"}
TOKENS = {name: f"test-token-of-{name}-0123456789" for name in ROLES}
ENVIRONMENT = {"PATH": os.environ["PATH"]}
SYSLOG_HEADER = "<165>1 2025-03-04T01:02:03-08:00 web1 shop 77 - - "
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=TLS)
)
CA_FILE_BY_URL = {}


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    """The nodes of `replog join`. The secondaries come first, and must forward."""
    cluster = JoinedCluster(tmp_path_factory.mktemp("ingest"))
    TLS.load_verify_locations(cluster.ca_file)
    for node in cluster.node.values():
        CA_FILE_BY_URL[node.url] = str(cluster.ca_file)
        node.options += ("--election-timeout", "30")
        with (node.secrets / "tokens").open("a") as file:
            file.writelines(f"{name} {role} {TOKENS[name]}\n" for name, role in ROLES.items())
    with cluster:
        yield cluster.urls[::-1]


def request(url, body=None, token="admin", **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    headers |= {"Authorization": f"Bearer {TOKENS[token]}", "Content-Type": "application/json"}
    with OPENER.open(urllib.request.Request(url, body, headers), timeout=DEADLINE_S) as response:
        return response.read()


def entries(urls, topic):
    return json.loads(request(f"{urls[-1]}/logs?topic={topic}&with=by,json&level=master"))


def wait_for_records(urls, topic, count, explain=str):
    wait_until(lambda: len(entries(urls, topic)) >= count, "the records arrive", explain=explain)
    found = entries(urls, topic)
    assert {entry["by"] for entry in found} == {"shipper"}
    return [entry["message"] for entry in found]


def settings(language, urls):
    [text] = re.findall(rf"^```{language}\n(.*?)^```$", GUIDE, re.DOTALL | re.MULTILINE)
    text = re.sub(r"https://(.)\.example:8000", lambda host: urls["abc".index(host[1])], text)
    if ca_file := CA_FILE_BY_URL.get(urls[0]):
        text = text.replace("/etc/ssl/replog-ca.pem", ca_file)
    else:
        text = re.sub(r".*(tls|replog-ca).*\n", "", text)
    return re.sub(r"\bTOKEN\b", TOKENS["shipper"], text)


@contextmanager
def running(directory, *command):
    """Run a program until the block ends, and yield a function that returns its output."""
    path = directory / "output"
    with (
        path.open("wb") as output,
        subprocess.Popen(command, env=ENVIRONMENT, stdout=output, stderr=output) as process,
    ):
        try:
            yield path.read_text
        finally:
            process.kill()


def python_recipe(urls, topic, code=""):
    script = settings("sh", urls).replace("/ingest/app", f"/ingest/{topic}") + 'exec "$0" -c "$1"'
    login = f"REPLOG_URL={','.join(urls)} REPLOG_TOKEN={TOKENS['shipper']}\n"
    return ["sh", "-c", login + script, sys.executable, settings("python", urls) + code]


def run_python_recipe(urls, topic, code=""):
    subprocess.run(
        python_recipe(urls, topic, code), env=ENVIRONMENT, check=True, timeout=DEADLINE_S
    )


def test_python_recipe_survives_a_burst_a_wrong_argument_and_invalid_text(urls):
    code = (
        'log.warning("%d", "x")\nfor n in range(5000): log.warning("caf\\udce9" if n == 9 else n)\n'
        'log.warning("file", extra={"attributes": {"path": "caf\\udce9"}})'
    )
    run_python_recipe(urls, "burst", code)
    assert len(wait_for_records(urls, "burst", 5002)) == 5002


@pytest.mark.slow
def test_python_recipe_splits_a_burst_that_exceeds_the_request_limit(urls):
    run_python_recipe(urls, "large", 'for n in range(90): log.warning("x" * 200_000)')
    assert len(wait_for_records(urls, "large", 91)) == 91


def test_largest_batch_of_the_kubernetes_recipe_fits_into_a_request():
    options = dict(re.findall(r"^ +--audit-webhook-([\w-]+)=?(.*)$", GUIDE, re.MULTILINE))
    assert "truncate-enabled" in options
    events, event_bytes = int(options["batch-max-size"]), int(options["truncate-max-event-size"])
    assert events * (event_bytes + len(",")) + 1000 <= Limits().batch_body_bytes_max


def test_python_logging_record_arrives_through_the_opentelemetry_sdk(urls):
    run_python_recipe(urls, "app")
    [record] = wait_for_records(urls, "app", 1)
    assert (record["body"], record["severity"]) == ("order 17 is late", "WARNING")
    assert (record["scope"], record["attributes"]["user"]) == ("orders", "u1")
    assert record["resource"]["service.name"] == "shop"


def running_syslog_ng(directory, urls, log_path=None, body=None):
    """Run syslog-ng with the guide's destination. By default, it ships the file `input`."""
    log_path = log_path or (
        f'log {{ source {{ file("{directory}/input" flags(syslog-protocol)); }};\n'
        "  destination(d_replog); flags(flow-control); };\n"
    )
    destination = settings("conf", urls)
    if body is not None:
        destination = re.sub(r"body\(.*", body, destination)
    (directory / "conf").write_text(
        "@version: 3.38\noptions { use-dns(no); dns-cache(no); };\n" + destination + log_path
    )
    files = [f"--{name}={directory}/{name}" for name in ("persist-file", "pidfile", "control")]
    return running(
        directory, "syslog-ng", "-F", "-e", "--no-caps", "-f", directory / "conf", *files
    )


@pytest.mark.slow
@needs("syslog-ng")
def test_syslog_ng_ships_every_line_of_a_burst_with_its_time(urls, tmp_path):
    lines = [f'line "{number}"' for number in range(200)]
    burst = "".join(f"{SYSLOG_HEADER}{line}\n" for line in lines).encode()
    (tmp_path / "input").write_bytes(burst + SYSLOG_HEADER.encode() + b"not UTF-8: \xff\n")
    with running_syslog_ng(tmp_path, urls) as output:
        *records, malformed = wait_for_records(urls, "syslog", 201, output)
    assert [record["MESSAGE"] for record in records] == lines
    assert records[0]["ISODATE"] == "2025-03-04T01:02:03-08:00"
    assert "not UTF-8" in str(malformed)


@pytest.mark.slow
@needs("syslog-ng")
def test_syslog_ng_ships_only_the_access_log_to_a_second_cluster(tmp_path):
    guide = (ROOT / "docs/guides/audit-log.md").read_text()
    blocks = dict(re.findall(r"^```(toml|conf)\n(.*?)^```$", guide, re.DOTALL | re.MULTILINE))
    (tmp_path / "node.toml").write_text(blocks["toml"])
    (tmp_path / "tokens").write_text(f"ann admin {TOKENS['admin']}\n")
    options = ["--config", str(tmp_path / "node.toml"), "--tokens", str(tmp_path / "tokens")]
    audited = ProcessCluster(tmp_path, secondaries=0, master_options=options, token=TOKENS["admin"])
    # The node's output stands in for the journal, which Debian's source `s_src` reads.
    source = f'file("{audited.master.log_path}" flags(no-parse) program-override("replog"));'
    log_path = f"source s_src {{ {source} }};\n{blocks['conf']}"
    with audited, LocalCluster() as archive:
        url = audited.start_all().master.url
        request(f"{url}/logs", b'{"message":"x"}')
        request(f"{url}/logs")
        request(f"{url}/trim", b'{"to":1}')
        [body] = re.findall(r"`(body\(.*?)`", guide)
        with running_syslog_ng(tmp_path, archive.urls, log_path, body) as output:
            wait_until(
                lambda: "trim" in str(entries(archive.urls, "syslog")),
                "the trim arrives",
                explain=output,
            )
        records = [one["message"] for one in entries(archive.urls, "syslog")]
        [search] = re.findall(r"`replog (get --topic syslog .*?)`", guide)
        found = invoke(*search.split(), "-o", "raw", "--url", archive.urls[-1])
    assert json.loads(found.stdout) == records[-1]
    assert [(one["by"], one["action"]) for one in records] == [("ann", "read_log"), ("ann", "trim")]


@pytest.mark.slow
@needs("syslog-ng")
def test_syslog_ng_moves_on_from_a_node_that_hangs(tmp_path):
    (tmp_path / "input").write_text(f"{SYSLOG_HEADER}after\n")
    with socket.create_server(("127.0.0.1", 0)) as hung, LocalCluster() as cluster:
        urls = [f"http://127.0.0.1:{hung.getsockname()[1]}", *cluster.urls]
        with running_syslog_ng(tmp_path, urls) as output:
            wait_until(lambda: entries(urls, "syslog"), "the line arrives", explain=output)


@contextmanager
def running_alertmanager(directory, urls, alerts):
    """Run Alertmanager with the guide's receiver, and fire an alert for each set of labels."""
    (directory / "conf").write_text(settings("yaml", urls))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = [f"--config.file={directory}/conf", f"--storage.path={directory}/data"]
    flags += [f"--web.listen-address={address}", "--cluster.listen-address="]
    body = json.dumps([{"labels": labels} for labels in alerts]).encode()

    def accepts_alerts():
        with suppress(OSError):
            request(f"http://{address}/api/v2/alerts", body)
            return True
        return False

    with running(directory, "prometheus-alertmanager", *flags) as output:
        wait_until(accepts_alerts, "Alertmanager listens", explain=output)
        yield output


@pytest.mark.slow
@needs("prometheus-alertmanager")
def test_alertmanager_burst_is_split_into_alerts(urls, tmp_path):
    names = [f'{number:03} "\n\x1b' for number in range(200)]
    with running_alertmanager(tmp_path, urls, [{"alertname": name} for name in names]) as output:
        stored = wait_for_records(urls, "alerts", 200, output)
    assert sorted(alert["labels"]["alertname"] for alert in stored) == names


@pytest.mark.slow
@needs("prometheus-alertmanager")
def test_senders_with_one_url_lose_nothing_while_their_node_hangs(tmp_path):
    hang_s = 12  # Longer than the default timeout of an OTLP exporter.
    for name in ("python", "alertmanager"):
        (tmp_path / name).mkdir()
    code = "for n in range(600): log.warning(n)\nprint('logged', flush=True)"
    with ProcessCluster(tmp_path, failover=True) as cluster:
        urls = cluster.start_all().urls[::-1]
        cluster.wait_voting(S1, S2)
        cluster.node[S2].send(signal.SIGSTOP)
        with (
            running(tmp_path / "python", *python_recipe(urls, "app", code)) as output,
            running_alertmanager(tmp_path / "alertmanager", urls, [{"alertname": "a"}]),
        ):
            wait_until(lambda: "logged" in output(), "logging does not block", explain=output)
            time.sleep(hang_s)
            cluster.node[S2].send(signal.SIGCONT)
            wait_until(lambda: len(entries(urls, "app")) >= 601, "records arrive", explain=output)
            wait_until(lambda: entries(urls, "alerts"), "the alert arrives")
        assert (len(entries(urls, "app")), len(entries(urls, "alerts"))) == (601, 1)
        assert "Failed to export" not in output()


@pytest.mark.slow
def test_records_survive_a_master_with_lower_limits_than_the_forwarding_node():
    limits = ["--message-bytes-max", "1000", "--batch-entries-max", "3"]
    records = ["a", "x" * 2000, *"bcdefgh", "y" * 500_000, "i"]
    with LocalCluster(master_options=limits) as cluster:
        urls = cluster.urls[::-1]
        url, body = f"{urls[0]}/ingest/t", json.dumps(records).encode()
        first, retry = (json.loads(request(url, body, webhook_id="1")) for _ in range(2))
        stored = [entry["message"] for entry in entries(urls, "t")]
    assert first == retry
    assert (first["count"], first["truncated"]) == (11, 2)
    assert (stored.pop(-2)["bytes"], stored.pop(1)["bytes"]) == (500_000, 2000)
    assert stored == [*"abcdefghi"]


def test_json_lines_with_basic_authentication_are_stored(urls):
    records = [{"date": 1700000000.123456, "log": text} for text in ("one", "two")]
    body = "".join(f"{json.dumps(record)}\n" for record in records).encode()
    credentials = b64encode(f"any-user:{TOKENS['shipper']}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/x-ndjson"}
    post = urllib.request.Request(f"{urls[0]}/ingest/containers", body, headers)
    OPENER.open(post, timeout=DEADLINE_S).close()
    assert wait_for_records(urls, "containers", 2) == records


@pytest.mark.slow
def test_limited_token_ingests_only_into_its_topics(urls):
    request(f"{urls[0]}/ingest/own-1", b"{}", "narrow")
    with pytest.raises(HTTPError) as refused:
        request(f"{urls[0]}/ingest/other", b"{}", "narrow")
    with refused.value as response:
        assert response.code == 403
    assert [entry["by"] for entry in entries(urls, "own-1")] == ["narrow"]


def test_customers_with_the_same_delivery_id_and_body_do_not_affect_each_other(urls):
    def deliver(url, token, topic):
        return request(f"{url}/ingest/{topic}?dedupe=X-Delivery", b"{}", token, X_Delivery="1")

    for url in urls:
        deliver(url, "narrow", "own-hooks")
        deliver(url, "other", "their-hooks")
    with pytest.raises(HTTPError) as refused:
        deliver(urls[0], "other", "own-hooks")
    with refused.value as response:
        assert response.code == 403
    assert [entry["by"] for entry in entries(urls, "own-hooks")] == ["narrow"]
    assert [entry["by"] for entry in entries(urls, "their-hooks")] == ["other"]


def test_redelivered_cloud_event_is_stored_once_even_with_a_new_trace(urls):
    event = {"ce_specversion": "1.0", "ce_id": "1", "ce_source": "/shop"}
    responses = {
        request(f"{url}/ingest/events", b"{}", "shipper", ce_traceparent=trace, **event)
        for url, trace in zip(urls, "aab", strict=True)
    }
    assert len(responses) == len(wait_for_records(urls, "events", 1)) == 1


@pytest.mark.slow
def test_truncated_record_is_counted_in_the_metrics(urls):
    request(f"{urls[0]}/ingest/large", b'"%b"' % (b"x" * 1_100_000))
    assert b"\nreplog_truncated_records_total 1.0\n" in request(f"{urls[0]}/metrics")


@pytest.mark.slow
def test_client_that_waits_for_a_basic_challenge_can_log_in(urls):
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, urls[0], "x", TOKENS["shipper"])
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPBasicAuthHandler(passwords)
    opener = urllib.request.build_opener(*handlers, urllib.request.HTTPSHandler(context=TLS))
    # The body is large, so the challenge arrives during the upload.
    opener.open(f"{urls[0]}/ingest/basic", b"{}".ljust(8_000_000), DEADLINE_S).close()
    assert wait_for_records(urls, "basic", 1) == [{}]


@pytest.mark.slow
def test_otlp_exporter_with_an_unknown_token_gets_a_status_and_a_browser_no_basic_challenge(urls):
    headers = {
        "Content-Type": "application/x-protobuf",
        "Authorization": "Bearer wrong",
        "Origin": "null",
    }
    with pytest.raises(HTTPError) as refused:
        OPENER.open(
            urllib.request.Request(f"{urls[1]}/ingest/t/v1/logs", b"", headers), timeout=DEADLINE_S
        )
    with refused.value as response:
        assert "token is unknown" in Status.FromString(response.read()).message
        assert response.headers.get_all("WWW-Authenticate") == ['Bearer realm="replog"']
    assert b"\nreplog_refused_ingest_requests_total 1.0\n" in request(f"{urls[1]}/metrics")


@pytest.mark.slow
def test_redelivered_webhook_is_stored_once_even_with_a_new_request_id(urls):
    headers = {"X_Gitlab_Event": "Push Hook", "Idempotency_Key": "1"}
    for url, uuid in zip(urls, "abc", strict=True):
        request(f"{url}/ingest/gitlab", b"{}", "shipper", X_Gitlab_Webhook_UUID=uuid, **headers)
    [record] = wait_for_records(urls, "gitlab", 1)
    assert record["_headers"]["x-gitlab-event"] == "Push Hook"


@pytest.mark.slow
def test_retried_batch_is_stored_once_across_forwarding_an_older_master_and_a_failover(tmp_path):
    query = "split=data.events&header=X-Attempt&dedupe=X-Delivery"
    body = {"data": {"events": [{"user": "ann"}, {"user": "bob", "diff": "x" * 1_100_000}]}}
    attempts = itertools.count(1)

    def deliver(node, topic="hooks", delivery="1"):
        """Send the batch until it is stored, and return its first and last id."""

        def attempt():
            headers = {"X-Delivery": delivery, "X-Attempt": str(next(attempts))}
            response = http.post(
                f"{cluster.url(node)}/ingest/{topic}?{query}", json=body, headers=headers
            )
            assert response.status_code in (200, 202, 503), response.text
            return response.is_success and (response.json()["first"], response.json()["last"])

        return wait_until(attempt, "the batch is stored", explain=cluster.explain)

    with MixedCluster(tmp_path, previous=[MASTER]) as cluster:
        cluster.start_all().wait_voting()
        login = {"Authorization": f"Bearer {cluster.token}"}
        with httpx2.Client(
            headers=login, verify=cluster.tls, trust_env=False, timeout=DEADLINE_S
        ) as http:
            ids = deliver(S1)
            assert deliver(S2) == ids
            cluster.kill(MASTER)
            assert deliver(S1) == deliver(S2) == ids
            assert len({ids, deliver(S1, topic="other"), deliver(S1, delivery="2")}) == 3
        path = "/logs?topic=hooks&level=master&with=json&where=user=bob&where=truncated=true"
        first, _ = cluster.request(cluster.wait_for_master(), "GET", path).json()
    assert first["id"] == ids[1]
    assert first["message"]["_headers"].keys() == {"x-attempt"}
