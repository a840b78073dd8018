"""The web application of docs/guides/audit-log.md responds only after its event is stored."""

import re
import subprocess
import sys
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from fastapi import HTTPException

from replog import Client, ClientError
from replog.testing import free_ports
from tests.client.manual import snippets_of
from tests.project.source import ROOT
from tests.support.cluster import call, clean_environment, responds
from tests.support.joined_cluster import JoinedCluster
from tests.support.waiting import wait_until

GUIDE = (ROOT / "docs/guides/audit-log.md").read_text()
[PROGRAM] = snippets_of(GUIDE)


def test_application_records_each_request_across_a_failover_and_its_own_crash(tmp_path):
    (tmp_path / "audited.py").write_text(PROGRAM)
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    command = re.search(r"(?m)^    (uvicorn .*)", GUIDE)[1].replace("8080", str(port)).split()
    started_at = datetime.now(UTC).isoformat()
    with JoinedCluster(tmp_path) as cluster:
        assert len(re.search(r"REPLOG_URL=(\S+)", GUIDE)[1].split(",")) == len(cluster.urls)
        environment = clean_environment(cluster.admin)
        with subprocess.Popen(
            [sys.executable, "-m", *command], cwd=tmp_path, env=environment
        ) as app:
            try:
                wait_until(lambda: responds(url, status=404), "the application starts")
                assert call("GET", f"{url}/invoices/1").json() == {"invoice": 1}
                cluster.current_master().process.kill()
                assert call("GET", f"{url}/invoices/2").json() == {"invoice": 2}
                history = call("GET", f"{url}/history").json()
                assert [set(entry) for entry in history] == 2 * [
                    {"id", "message", "topic", "time", "by"}
                ]
            finally:
                app.kill()
        with cluster.client() as client:
            entries = client.read(where=["user.id=42", f"@timestamp>={started_at}"], min_id=2)
            assert [entry.json()["details"]["invoice"] for entry in entries] == [1, 2]


@pytest.mark.parametrize("outcome", [ClientError("refused"), Mock(is_pending=True)])
def test_application_refuses_only_the_request_whose_event_is_not_confirmed(monkeypatch, outcome):
    client = Mock(Client)
    client.append.side_effect = [outcome, Mock(is_pending=False)]
    monkeypatch.setattr(Client, "from_env", lambda **_: client)
    application = {}
    exec(PROGRAM, application)

    with pytest.raises(HTTPException) as refusal:
        application["show_invoice"](1)

    assert refusal.value.status_code == 503
    assert application["show_invoice"](2) == {"invoice": 2}
