"""The services of compose.yaml, run as plain processes. `tests/docker` runs them in containers."""

import json
import re
import subprocess
import sys

import yaml

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.launching import ROOT, launch
from tests.support.waiting import DEADLINE_S, wait_until

SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
DOCKERFILE = (ROOT / "Dockerfile").read_text()
ENTRY_POINT, COMMAND = map(json.loads, re.findall(r"(?:CMD|ENTRYPOINT) (\[.*)", DOCKERFILE))
[HEALTH_CHECK] = re.findall(r'python -IS -c "(.*)"', DOCKERFILE)


def with_defaults(text):
    return re.sub(r"\$\{\w+:-(.*?)\}", r"\1", text)


def environment_of(name, cluster):
    """Return a service's variables, with each service's address replaced by one of `cluster`."""
    text = with_defaults(json.dumps(SERVICES[name]["environment"]))
    for other, service in SERVICES.items():
        _, published, port = with_defaults(service["ports"][0]).split(":")
        assert port == service["environment"]["REPLOG_PORT"]
        text = re.sub(rf"http://({other}:{port}|localhost:{published})\b", cluster.url(other), text)
    assert set(re.findall(r'http://[^",]+', text)) <= set(cluster.urls)
    node = cluster.node[name]
    own = {"REPLOG_PORT": str(node.port), "REPLOG_DEFAULT_DATA_DIR": str(node.data)}
    return clean_environment(json.loads(text) | own)


def test_services_pass_their_health_check_and_survive_the_loss_of_the_master(tmp_path):
    assert ENTRY_POINT == ["replog"]
    with ProcessCluster(tmp_path) as cluster:
        for name, node in cluster.node.items():
            node.process = launch(COMMAND, environment_of(name, cluster), node.log_path)
        cluster.wait_voting()
        master = cluster.current_master()
        check = [sys.executable, "-IS", "-c", HEALTH_CHECK]
        environment = environment_of(master, cluster)
        with Client(cluster.urls) as client:
            client.append("before")
            assert subprocess.call(check, env=environment) == 0
            cluster.kill(master)
            assert subprocess.call(check, env=environment) == 1
            assert client.append("after").id == 2


def test_webhook_of_the_single_node_holds_back_only_the_topic_of_a_refused_entry():
    services = yaml.safe_load((ROOT / "compose.single.yaml").read_text())["services"]
    assert "--order-per-topic" in services["crm"]["command"]


def test_webhook_of_the_single_node_waits_until_the_manuals_step_creates_its_consumer(tmp_path):
    crm = yaml.safe_load((ROOT / "compose.single.yaml").read_text())["services"]["crm"]
    page = (ROOT / "docs/operations/compose.md").read_text()
    [step] = re.findall(r"docker compose exec -T crm replog (.*)", page)
    output = tmp_path / "crm.log"
    output.touch()  # The forked process creates the file only after `launch` has returned.
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        [url] = cluster.start_all().urls
        variables = crm["environment"] | {"REPLOG_URL": url}
        command = [*crm["command"][:-1], f"{url}/unused"]
        process = launch(command, clean_environment(variables), output)
        try:
            with Client(url) as client:
                wait_until(lambda: "waiting" in output.read_text(), "the webhook waits")
                assert client.consumers() == []
                assert invoke(*step.split(), env=variables).exit_code == 0
                wait_until(lambda: client.consumers()[0].holder, "the webhook has the lease")
        finally:
            process.kill()
            process.wait(DEADLINE_S)
