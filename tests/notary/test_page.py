"""docs/guides/audit-log.md: its numbered steps, run in their order against a secure cluster."""

import re
import shlex
import shutil
import subprocess
import sys

import pytest

from tests.project.source import ROOT
from tests.support.cluster import clean_environment
from tests.support.joined_cluster import JoinedCluster
from tests.support.units import read_environment
from tests.support.waiting import wait_until

PAGE = (ROOT / "docs/guides/audit-log.md").read_text()
SECTION = PAGE.partition("\n## ")[0]
COMMANDS = re.findall(r"^    (\S.*)$", SECTION, re.MULTILINE)
EXPECTED_OUTPUT = re.findall(r"^(\{.*|OK: .*|entry .*)$", SECTION, re.MULTILINE)


@pytest.fixture
def shell(tmp_path):
    """Run a command from the page. The notary runs in the background."""
    running, settings, log = [], clean_environment(), tmp_path / "notary.log"
    options = {"shell": True, "cwd": tmp_path, "env": settings, "text": True}
    replacements = {
        "/srv/notary": "notary",
        "2026-12-01": "2000-01-01",  # The period must include today.
        "2027-01-01": "2200-01-01",
        "replog ": f"{shlex.quote(sys.executable)} -m replog ",
    }
    shutil.copy(ROOT / "src/replog/notary/verify.py", tmp_path)

    def run(line):
        command = re.sub("|".join(replacements), lambda match: replacements[match[0]], line)
        if exported := re.fullmatch(r"export \$\(cat (\S+)\)", line):
            settings.update(read_environment(tmp_path / exported[1]))
            return ""
        if not line.startswith("replog notary"):
            return subprocess.check_output(command, **options)
        with log.open("wb") as output:
            running.append(
                subprocess.Popen(f"exec {command}", stdout=output, stderr=output, **options)
            )
        key = re.compile(r"verifier key: (\S+)\n(?:.*\n)*.*signed up to")
        signed = wait_until(lambda: key.search(log.read_text()), "the notary has signed")
        replacements["KEY"] = signed[1]
        return ""

    with JoinedCluster(tmp_path) as cluster:
        lines = [f"{name}={value}\n" for name, value in cluster.admin.items()]
        (tmp_path / "admin.env").write_text("".join(lines))
        yield run
        for process in running:
            process.terminate()
            process.wait()


@pytest.mark.slow
def test_ten_commands_lead_from_the_first_entry_to_its_proof(shell):
    assert (len(COMMANDS), len(EXPECTED_OUTPUT)) == (10, 3)
    printed = "\n".join(shell(command) for command in COMMANDS)
    for text in EXPECTED_OUTPUT:
        assert without_times(text) in without_times(printed)


@pytest.mark.slow
def test_customer_reads_only_the_topics_with_its_prefix(shell):
    section = PAGE.partition("## Serve several customers")[2].partition("\n## ")[0]
    printed = [shell(command) for command in re.findall(r"^    (\S.*)$", section, re.MULTILINE)]
    assert f"```text\n{printed[-1]}```" in section


def without_times(text):
    text = re.sub(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]{8,}", "TIME", text)
    return re.sub(r"replog/[0-9a-f]{8}", "replog/NAME", text)
