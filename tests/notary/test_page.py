"""docs/guides/audit-log.md: its first ten commands, run in their order on one machine."""

import re
import shlex
import subprocess
import sys

import pytest

from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.cluster import clean_environment, responds
from tests.support.waiting import wait_until

SECTION = (ROOT / "docs/guides/audit-log.md").read_text().partition("\n## ")[0]
COMMANDS = re.findall(r"^    ((?:replog|python3) .*)$", SECTION, re.MULTILINE)
EXPECTED_OUTPUT = re.findall(r"^(\{.*|OK: .*|entry .*)$", SECTION, re.MULTILINE)


@pytest.fixture
def shell(tmp_path):
    """Run a command from the page. Long-running commands run in the background."""
    [port] = free_ports(1)
    url, running, values = f"http://127.0.0.1:{port}", [], {"KEY": ""}
    settings = clean_environment({"REPLOG_URL": url, "REPLOG_PORT": str(port)})
    (tmp_path / "verify.py").write_bytes((ROOT / "src/replog/notary/verify.py").read_bytes())

    def run(line):
        line = line.replace("/srv/notary", str(tmp_path / "notary")).replace("KEY", values["KEY"])
        command = line.replace("http://127.0.0.1:8000", url)
        command = re.sub(r"^replog", f"{sys.executable} -m replog", command)
        if " serve " in line or " notary " in line:
            with open(tmp_path / "said", "wb") as output:
                arguments = shlex.split(command)
                running.append(
                    subprocess.Popen(
                        arguments, stdout=output, stderr=output, cwd=tmp_path, env=settings
                    )
                )
            if " serve " in line:
                wait_until(lambda: responds(f"{url}/readyz"), "the node is ready")
                return ""
            key = re.compile(r"verifier key: (\S+)\n(?:.*\n)*.*signed up to")
            wait_until(lambda: key.search((tmp_path / "said").read_text()), "the notary has signed")
            values["KEY"] = key.search((tmp_path / "said").read_text())[1]
            return ""
        result = subprocess.run(
            command,
            shell=True,
            cwd=tmp_path,
            env=settings,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, (line, result.stderr)
        if line.startswith("replog token"):
            settings["REPLOG_TOKEN"] = result.stdout.strip()  # the last one reads and appends
        return result.stdout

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


def without_times(text):
    text = re.sub(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]{8,}", "TIME", text)
    return re.sub(r"replog/[0-9a-f]{8}", "replog/NAME", text)
