"""Checks real nodes against their OpenAPI document with schemathesis.

Schemathesis generates valid and invalid requests from the document alone, in a fixed order.
Accepted deviations are listed in tests/support/schemathesis.toml.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.house.source import ROOT
from tests.support.cluster import MASTER, S1, ProcessCluster, call, clean_environment

CONFIGURATION = ROOT / "tests" / "support" / "schemathesis.toml"
EXAMPLES = 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("nodes"), secondaries=1) as cluster:
        yield cluster.start_all()


def ask(document: Path | str, url: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Check the node at `url` against a document. The findings are on stdout."""
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", str(CONFIGURATION)]
    command += ["run", str(document), "--url", url, "--max-examples", str(EXAMPLES), "--no-color"]
    environment = clean_environment()
    environment["PYTHONPATH"] += f":{ROOT}"  # for the hooks
    return subprocess.run(
        [*command, *options],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
        env=environment,
    )


def selected(document: dict, asked: str) -> str:
    """Return what schemathesis says of the operations whose ids are `asked`."""
    names = [one["operationId"] for path in document["paths"].values() for one in path.values()]
    count = sum(re.fullmatch(asked, name) is not None for name in names)
    return f"Operations:       {count} selected / {len(names)} total"


@pytest.mark.slow
def test_master_conforms_to_its_openapi_document(cluster: ProcessCluster) -> None:
    url = cluster.url(MASTER)
    asked = r"^(?!head_|follow_log)\w+$"
    done = ask(f"{url}/openapi.json", url, "--include-operation-id-regex", asked)
    assert done.returncode == 0, done.stdout + done.stderr
    assert selected(call("GET", f"{url}/openapi.json").json(), asked) in done.stdout
    assert call("GET", f"{url}/readyz").status_code == 200, "it is as well as before"


@pytest.mark.slow
def test_secondary_is_checked_against_openapi_and_planted_mismatches_are_found(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    url = cluster.url(S1)
    document = call("GET", f"{url}/openapi.json").json()
    of_problems = document["paths"]["/problems"]["get"]["responses"]
    of_problems["201"] = of_problems.pop("200")
    [content] = document["paths"]["/livez"]["get"]["responses"]["200"]["content"].values()
    content["schema"] = {"type": "object", "additionalProperties": False}
    path = tmp_path / "openapi.json"
    path.write_text(json.dumps(document))
    asked = r"^(head_(?!log)\w+|append|\w+_(acks|health|delay|liveness|problems))$"
    # One document serves both roles: `Allow` of /logs names no POST at a secondary.
    options = ("--exclude-checks", "allow_header_conformance", "--phases", "examples,coverage")
    done = ask(path, url, "--include-operation-id-regex", asked, *options)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "found 2 unique failures" in done.stdout, done.stdout
    assert "Undocumented status code: 1" in done.stdout
    assert "Response violates schema: 1" in done.stdout
    assert selected(document, asked) in done.stdout
    assert call("GET", f"{url}/readyz").status_code == 200, "it is as well as before"
