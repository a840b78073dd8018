"""The console's main uses in Firefox. NETWORK."""

import json

import pytest

from replog import Client
from tests.console.firefox import ENTER, start_firefox
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.tools import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("firefox-esr")]


def test_firefox_appends_searches_and_downloads(tmp_path):
    saved = tmp_path / "replog-1-3.ndjson"
    with (
        ProcessCluster(tmp_path, secondaries=0) as cluster,
        Client(cluster.start_all().url(MASTER)) as client,
        start_firefox(tmp_path / "profile", downloads=tmp_path) as firefox,
    ):
        client.append_many(["Refund for Ann", "login"])
        firefox.open(f"{cluster.url(MASTER)}/console")
        firefox.fill("#message", "refund for Müller")
        firefox.click("#append .primary")
        firefox.wait_for_text("#response", "Stored as entry 3")
        firefox.fill("#find", f"refund{ENTER}")
        firefox.wait_for_text("#status", "2 found")
        firefox.wait_for_text("#chart-total", "2 entries")
        firefox.click("#download")
        wait_until(
            lambda: saved.exists() and saved.read_bytes().endswith(b"\n"), "the file is saved"
        )
    messages = [json.loads(line)["message"] for line in saved.read_bytes().splitlines()]
    assert messages == ["Refund for Ann", "refund for Müller"]
