"""`replog template` prints the files of `deploy/` for the installation that is running."""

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
