"""The Go client that the command in docs/guides/other-languages.md generates works."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from replog.http.app import create_app
from replog.http.routes.administration.openapi import openapi_document
from tests.http.fake_node import FakeNode
from tests.project.source import ROOT
from tests.support.cluster import clean_environment
from tests.support.joined_cluster import JoinedCluster
from tests.support.tools import REQUIRE_TOOLS, needs

DEBIAN_GOPATH = Path("/usr/share/gocode")
HAS_VALIDATOR = (DEBIAN_GOPATH / "src/gopkg.in/validator.v2").exists()
OUTPUT = """\
append 1 false
append 1 true
batch 2 3
page [1 2]
page [3]
cursor [2 3]
where [1]
contains [3]
since [1 2 3]
beyond 32 bits []
latest [3]
shipped orders
topics order-17
202 pending 4 3
202 pending 5 6
error 412 /problems/precondition-failed
error 401 /problems/unauthorized
"""


def run(command, directory, **variables):
    done = subprocess.run(
        command,
        cwd=directory,
        env=clean_environment(variables),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@needs("go", "java")
@pytest.mark.skipif(
    not (HAS_VALIDATOR or REQUIRE_TOOLS), reason="needs golang-gopkg-validator.v2-dev"
)
def test_generated_go_client_appends_reads_and_reports_errors(tmp_path):
    guide = (ROOT / "docs/guides/other-languages.md").read_text()
    name, *arguments = shlex.split(
        re.search(r"pipx run (openapi-generator-cli .* -g go .*)", guide)[1]
    )
    (source := tmp_path / "go" / "src").mkdir(parents=True)
    (source / "openapi.json").write_text(
        json.dumps(openapi_document(create_app(FakeNode()).routes))
    )
    run(
        [Path(sys.executable).with_name(name), *arguments],
        source,
        JAVA_TOOL_OPTIONS="-XX:TieredStopAtLevel=1",
    )
    program = shutil.copy(Path(__file__).with_name("generated_client.go"), source)
    go = {
        "GO111MODULE": "off",
        "GOPATH": f"{source.parent}:{DEBIAN_GOPATH}",
        "GOCACHE": str(tmp_path / "cache"),
    }
    run(["go", "build", "-o", "program", program], source, **go)
    with JoinedCluster(tmp_path) as cluster:
        login = cluster.create_token("orders", "append,read")
        login["REPLOG_URL"] = cluster.node["a"].url
        cluster.node["c"].end(signal.SIGTERM)
        trust = {"SSL_CERT_FILE": str(tmp_path / "replog-ca.pem")}
        assert run([source / "program"], source, **login, **trust) == OUTPUT
