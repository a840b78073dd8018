"""The commands of the guides on audit logs and customers print what those pages show."""

import re
import shlex
import subprocess
import sys

import pytest

from tests.project.source import ROOT
from tests.support.cluster import clean_environment
from tests.support.documented_output import matches_documented
from tests.support.joined_cluster import JoinedCluster
from tests.support.units import read_environment
from tests.support.up import up

APPLICATION_SECTION = re.compile(r"## Record an event before you respond.*?(?=\n## )", re.DOTALL)
"""The section that test_application.py runs."""
AUDIT_LOG = APPLICATION_SECTION.sub("", (ROOT / "docs/guides/audit-log.md").read_text())
CUSTOMERS = (ROOT / "docs/guides/customers.md").read_text()
COMMAND_AND_OUTPUT = re.compile(r"^    (\S.*)\n(?:\n```text\n([^`]*)\n```)?", re.MULTILINE)

pytestmark = pytest.mark.slow


def follow(text, directory, **variables):
    """Run the commands of `text`, and return how many documented outputs were compared."""
    environment, compared = clean_environment() | variables, 0
    replacements = {
        "replog ": f"{shlex.quote(sys.executable)} -m replog ",
        "src/": shlex.quote(f"{ROOT}/src/"),
    }
    for line, documented in COMMAND_AND_OUTPUT.findall(text):
        if exported := re.fullmatch(r"export \$\(cat (\S+)\)", line):
            environment |= read_environment(directory / exported[1])
            continue
        command = re.sub("|".join(replacements), lambda match: replacements[match[0]], line)
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, (line, done.stderr)
        if documented.startswith("verifier key:"):
            replacements["KEY"] = re.search(r"verifier key: (\S+)", done.stdout + done.stderr)[1]
        elif documented:
            expected = re.sub(r"[\d-]{10} [\d:]{8}", "…", documented)
            assert matches_documented(done.stdout, expected), (line, done.stdout)
            compared += 1
    return compared


@pytest.fixture
def admin(tmp_path):
    """Start a cluster with TLS and tokens, write admin.env, and return its variables."""
    with JoinedCluster(tmp_path) as cluster:
        lines = [f"{name}={value}\n" for name, value in cluster.admin.items()]
        (tmp_path / "admin.env").write_text("".join(lines))
        yield cluster.admin


def test_search_and_proofs_work_on_the_local_cluster(tmp_path):
    text = AUDIT_LOG.partition("### Record who wrote each entry")[0]
    with up(tmp_path, "--failover", "new") as running:
        assert follow(text, tmp_path, REPLOG_URL=running.urls[0]) == 5


def test_search_proofs_and_authors_work_with_tokens(tmp_path, admin):
    assert follow(AUDIT_LOG, tmp_path, **admin) == 6


def test_customer_reads_only_the_topics_with_its_prefix(tmp_path, admin):
    assert follow(CUSTOMERS, tmp_path, REPLOG_URL=admin["REPLOG_URL"]) == 1
