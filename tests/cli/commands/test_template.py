"""`replog template` prints the files of `deploy/` for the installation that is running."""

import re
import sys
from pathlib import Path

import pytest

from tests.cli.runner import invoke
from tests.support.launching import ROOT


def template(*arguments):
    return invoke("template", *arguments)


def test_every_deployment_file_is_listed():
    assert template().stdout.split() == sorted(
        path.name for path in (ROOT / "src/replog/deploy").iterdir()
    )


def test_alert_rules_are_printed_unchanged():
    assert template("alerts.yaml").stdout == (ROOT / "src/replog/deploy/alerts.yaml").read_text()


@pytest.mark.parametrize(
    "unit", sorted(path.name for path in ROOT.glob("src/replog/deploy/*.service"))
)
def test_unit_runs_this_installation(unit, monkeypatch):
    monkeypatch.setattr("sysconfig.get_path", lambda name: "/srv/my tools/100%")
    text = template(unit).stdout
    assert '\nExecStart="/srv/my tools/100%%/replog" ' in text
    assert "/opt/replog" not in text


def test_unit_for_an_installation_in_a_home_directory_comes_with_a_warning(monkeypatch):
    monkeypatch.setattr(sys, "executable", str(Path("/home", "me", "python")))
    assert "the service cannot read" in template("replog-backup.service").stderr


@pytest.mark.parametrize("name", ["", "alerts", "../pyproject.toml"])
def test_unknown_name_is_a_usage_error_that_lists_the_names(name):
    result = template(name)
    assert (result.exit_code, result.stdout) == (2, "")
    assert "alerts.yaml" in result.stderr


def directories_of(*options):
    """Return the directories that the units of a cluster name, in any setting."""
    units = template("--instance", "a").stdout.split()
    text = "".join(template(unit, *options).stdout for unit in units)
    state = " ".join(re.findall(r"(?m)^StateDirectory=(.*)", text)).split()
    paths = re.findall(r"/(?:etc|var/lib)/replog[\w@-]*", text)
    return {*paths, *(f"/var/lib/{name}" for name in state)}


@pytest.mark.parametrize("instance", ["audit", "backup", "secrets", "audit-secrets"])
def test_instance_adds_its_name_to_every_directory(instance):
    defaults = directories_of()
    assert {"/etc/replog", "/var/lib/replog-secrets", "/var/lib/replog-backup"} <= defaults
    assert directories_of("--instance", instance) == {f"{one}@{instance}" for one in defaults}


def test_backup_of_an_instance_starts_after_its_node_and_runs_this_installation(monkeypatch):
    monkeypatch.setattr("sysconfig.get_path", lambda name: "/var/lib/replog-tools")
    text = template("replog-backup.service", "--instance", "audit").stdout
    assert "\nAfter=network-online.target replog@audit.service\n" in text
    assert "\nExecStart=/var/lib/replog-tools/replog backup ${DIRECTORY} " in text
    assert "\nEnvironment=DIRECTORY=/var/lib/replog-backup@audit\n" in text


@pytest.mark.parametrize("instance", ["", "a@b", "../a", "a b", "a.timer", "%i", "a\n", "a" * 33])
def test_invalid_instance_is_a_usage_error(instance):
    for command in (["template", "replog.service"], ["join", "127.0.0.1"]):
        result = invoke(*command, "--instance", instance)
        assert (result.exit_code, result.stdout) == (2, "")
        assert "expected a name such as audit" in result.stderr


@pytest.mark.parametrize(
    "command",
    [
        ["template", "alerts.yaml"],
        ["template", "replog-consumer@.service"],
        ["join", "127.0.0.1", "--dir", "node"],
    ],
)
def test_instance_is_refused_where_it_would_have_no_effect(command):
    result = invoke(*command, "--instance", "audit")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "--instance" in result.stderr
