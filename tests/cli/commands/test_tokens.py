"""`replog tokens create` warns if the URLs in its file do not work, except in a container."""

import json

import pytest

from tests.cli.runner import invoke
from tests.cli.scripted_node import ScriptedResponse, unreachable_node
from tests.support.chains import issue


@pytest.mark.parametrize(
    ("scheme", "has_ca", "warns"),
    [("https", False, True), ("https", True, False), ("http", False, False)],
    ids=["proxy with a public certificate", "container", "container without TLS"],
)
def test_unreachable_url_causes_a_warning_only_without_the_clusters_ca(
    node, tmp_path, scheme, has_ca, warns
):
    own_url = unreachable_node().url.replace("http", scheme)
    created = {"token": "secret", "urls": [own_url], "unconfirmed": {}}
    node.responses = [ScriptedResponse(json.dumps(created).encode())]
    (ca := tmp_path / "ca.pem").write_bytes(issue("root").pem)
    environment = {"REPLOG_URL": node.url} | ({"REPLOG_CA": str(ca)} if has_ca else {})
    result = invoke("tokens", "create", "orders", "append", env=environment)
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith(f"REPLOG_URL={own_url}\nREPLOG_TOKEN=secret\n")
    assert ("this file does not work" in result.stderr) == warns
