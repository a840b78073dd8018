"""Commands keep the scheme, the credentials and all the URLs that the user gave."""

import json
from contextlib import ExitStack

import pytest

from replog.admin.nodes.node_client import Endpoints
from replog.credentials.tokens import add_token
from tests.cli.runner import invoke
from tests.cli.scripted_node import unreachable_node
from tests.processes.balancer import Balancer
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, clean_environment
from tests.support.launching import launch
from tests.support.tools import needs
from tests.support.variants import BOTH_MODES
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_cluster(stack, directory, advertised_url, *, failover=True):
    """Start nodes that require a token, and advertise `advertised_url(node)` to clients."""
    tokens = str(directory / "tokens")
    add_token(tokens, "nodes", "node")
    token = add_token(tokens, "me", "admin")
    cluster = stack.enter_context(ProcessCluster(directory, failover=failover, token=token))
    for node in cluster.node.values():
        node.options += ("--tokens", tokens, "--election-timeout", "10")
        node.options += ("--peer-url", node.url, "--advertise-url", advertised_url(node))
    cluster.start_all()
    if failover:
        cluster.wait_voting()
    cluster.request(MASTER, "POST", "/logs?w=all", '{"message":"before"}').raise_for_status()
    return cluster


def succeed(*arguments, env=None):
    result = invoke(*arguments, env=env)
    assert result.exit_code == 0, result.output
    return result


def test_commands_send_the_credentials_of_the_url(stack, tmp_path):
    cluster = start_cluster(stack, tmp_path, lambda node: node.url)
    urls = [url.replace("//", f"//me:{cluster.token}@") for url in cluster.urls]
    succeed("consumers", "set", "billing", "--from", "start", "--url", urls[0])
    for command in (["backup", tmp_path / "copy"], ["members"], ["bench", "append", "-n", "5"]):
        assert cluster.token not in succeed(*command, "--url", urls[0]).output
    assert "billing" in succeed("status", "--url", urls[0]).stdout
    assert succeed("doctor", "--url", urls[1]).stdout.count("not-checked") == 2
    assert "✓ 3 nodes" in succeed("doctor", "--url", ",".join(urls)).stdout


@needs("openssl")
@BOTH_MODES
def test_token_stays_encrypted_and_doctor_is_right_behind_a_tls_proxy(stack, tmp_path, failover):
    plain = {}

    def advertised_url(node):
        plain[node.name] = stack.enter_context(Balancer(node))
        return plain[node.name].url

    cluster = start_cluster(stack, tmp_path, advertised_url, failover=failover)
    nodes = list(cluster.node.values())
    authority = Authority(tmp_path / "tls")
    authority.certify("IP:127.0.0.1")
    proxies = [stack.enter_context(Balancer(node, authority=authority)).url for node in nodes]
    balancer = stack.enter_context(Balancer(*nodes, authority=authority)).url
    login = {"REPLOG_TOKEN": cluster.token, "REPLOG_CA": str(authority.file)}

    for url in (*proxies[:2], balancer):
        succeed("members", "--url", url, env=login)
        status = succeed("status", "--url", url, env=login)
        assert (len(status.stdout.splitlines()), "doctor" in status.stderr) == (4, False)
        verdict = succeed("doctor", "--url", url, env=login).stdout.splitlines()[-1]
        assert verdict.partition("not checked: ")[2].count("http://") == 2
    assert "✓ 3 nodes" in succeed("doctor", "--url", ",".join(proxies), env=login).stdout

    cluster.kill(S2)
    for url in proxies[:2]:
        result = invoke("doctor", "--json", "--url", url, env=login)
        findings = json.loads(result.stdout)["findings"]
        [down] = [row["url"] for row in findings if row["text"].startswith("unreachable")]
        assert (result.exit_code, down in {plain[S2].url, cluster.url(S2)}) == (1, True)
    assert not any(cluster.token.encode() in relay.received for relay in plain.values())


def test_running_commands_continue_at_another_given_url(stack, tmp_path):
    closed = {name: unreachable_node() for name in (MASTER, S1, S2)}
    cluster = start_cluster(stack, tmp_path, lambda node: closed[node.name].url)
    urls = ",".join(map(cluster.url, (S1, S2, MASTER)))
    environment = clean_environment({"REPLOG_TOKEN": cluster.token})
    commands = {"tail": ["--from", "start"], "consume": ["billing", "--", "cat"]}
    for name, words in commands.items():
        process = launch([name, "--url", urls, *words], environment, tmp_path / name)
        stack.callback(process.wait)
        stack.callback(process.kill)

    def is_delivered(message):
        paths = [tmp_path / name for name in commands]
        return all(path.exists() and message in path.read_text() for path in paths)

    wait_until(lambda: is_delivered("before"), "both commands deliver")
    cluster.kill(S1)
    cluster.request(MASTER, "POST", "/logs", '{"message":"second entry"}').raise_for_status()
    wait_until(lambda: is_delivered("second entry"), "both commands continue")


def test_command_outlives_a_local_node_that_stops_before_its_first_append(tmp_path):
    """`replog append -` connects at once, but its first line may arrive much later."""
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all()
        cluster.wait_voting()
        with Endpoints(cluster.url(S1)).connect_to_cluster() as node:
            cluster.stop(S1)
            cluster.wait_for_master()
            assert node.client.append("late", w="majority", retry_for=DEADLINE_S).id == 1
