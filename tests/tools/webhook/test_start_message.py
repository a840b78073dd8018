"""A consumer's first message shows whether its service has lost a setting."""

from base64 import b64encode
from unittest.mock import patch

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster

SECRET = f"whsec_{b64encode(bytes(32)).decode()}"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        yield cluster.start_all().urls[0]


def start(url, *arguments, **variables):
    with patch.object(Client, "consume"):
        result = invoke("consume", "crm", "--url", url, *arguments, env=variables)
    assert result.exit_code == 0, result.stderr
    return result.stderr


def test_webhook_names_its_filters_and_no_secret(url):
    options = ["--topic", "order-*", "--where", "type=paid", "--post", f"{url}/hunter2"]
    first_line = start(url, *options, REPLOG_WEBHOOK_SECRET=SECRET).splitlines()[0]
    assert first_line == (
        "replog: crm consumes --topic 'order-*' --where type=paid, and signs its requests"
    )


def test_webhook_without_a_topic_and_a_secret_says_so(url):
    assert "all topics, and does not sign its requests" in start(url, "--post", f"{url}/hook")


def test_command_does_not_mention_signatures(url):
    assert start(url, "--", "true") == "replog: crm consumes all topics\n"


def test_cron_job_stays_silent(url):
    assert start(url, "--until-now", "--post", f"{url}/hook") == ""
