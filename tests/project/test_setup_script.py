"""Installation requirements, locally and in the image, and the errors when one is missing."""

import http.client
import os
import re
import shutil
import subprocess
import tomllib

import pytest
import yaml

from replog.config.loading import load_settings
from tests.project.source import ROOT

OLD_PYTHON = """#!/bin/sh
case "$1" in --version) echo "Python 3.14.2" ;; *) exit 1 ;; esac
"""
PYTHON_WITHOUT_VENV = """#!/bin/sh
case "$*" in
  --version) echo "Python 3.15.1" ;;
  *ensurepip*) exit 1 ;;
esac
"""


def run_setup(tmp_path, python, **variables):
    """Run the setup with `python` as the only interpreter, and return its last lines."""
    programs = tmp_path / "bin"
    programs.mkdir()
    dirname = shutil.which("dirname")
    assert dirname is not None
    (programs / "dirname").symlink_to(dirname)
    if python is not None:
        (programs / "python3").write_text(python)
        (programs / "python3").chmod(0o755)
    done = subprocess.run(
        ["/bin/sh", str(ROOT / "requirements" / "setup.sh"), str(tmp_path / "venv")],
        env={"PATH": str(programs), "HOME": str(tmp_path), **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert not (tmp_path / "venv").exists()
    return done.stderr.splitlines()


@pytest.mark.parametrize(("python", "found"), [(None, "no python3"), (OLD_PYTHON, "Python 3.14.2")])
def test_missing_or_old_python_prints_an_install_command(tmp_path, python, found):
    error, line = run_setup(tmp_path, python)
    assert error.startswith(f"make setup: Python 3.15 or newer is needed, found: {found}. ")
    assert line == "    uv python install 3.15"


def test_missing_venv_module_prints_an_install_command(tmp_path):
    assert run_setup(tmp_path, PYTHON_WITHOUT_VENV) == [
        "make setup: Python 3.15 is installed, but its venv module is missing. Install it with:",
        "    sudo apt-get install -y python3.15-venv",
    ]


def test_unsuitable_chosen_python_is_named(tmp_path):
    assert run_setup(tmp_path, OLD_PYTHON, PYTHON="python3") == [
        "make setup: PYTHON=python3 is not Python 3.15 or newer, or lacks the venv module"
    ]


@pytest.mark.parametrize("has_wheels", [True, False])
def test_server_installation_adds_the_drivers_and_survives_their_absence(tmp_path, has_wheels):
    for name in ("requirements", "src", ".venv", "bin"):
        (tmp_path / name).mkdir()
    script = shutil.copy(ROOT / "requirements" / "install.sh", tmp_path / "requirements")
    setup = f'echo "setup $*"; test "$2" != drivers || exit {int(not has_wheels)}'
    (tmp_path / "requirements" / "setup.sh").write_text(setup)
    (tmp_path / "bin" / "ln").write_text("#!/bin/sh\n")  # The real one writes to /usr/local/bin.
    (tmp_path / "bin" / "ln").chmod(0o755)
    environment = {"PATH": f"{tmp_path / 'bin'}:{os.defpath}"}
    done = subprocess.run(
        ["sh", script], env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "setup .venv\nsetup .venv drivers\ninstalled /usr/local/bin/replog\n"
    assert done.stderr.startswith("warning: the drivers") is not has_wheels


AUDIT_FINDING = "Found 1 known vulnerability in 1 package\nName Version ID\nh11 0.16.0 CVE-2026-1"


@pytest.mark.parametrize(
    ("status", "audit_output", "expected"),
    [
        (
            0,
            "No known vulnerabilities found",
            "no known vulnerability in requirements/runtime.txt or drivers.txt",
        ),
        (1, AUDIT_FINDING, f"warning: {AUDIT_FINDING}"),
        (
            1,
            "Traceback …\nConnectionError: refused",
            "warning: could not check for known vulnerabilities",
        ),
    ],
)
def test_dependency_audit_fails_only_in_the_weekly_workflow(
    tmp_path, status, audit_output, expected
):
    (tmp_path / "requirements").mkdir()
    script = shutil.copy(ROOT / "requirements" / "audit.sh", tmp_path / "requirements")
    program = tmp_path / ".venv-audit" / "bin" / "pip-audit"
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\ncat <<'END'\n{audit_output}\nEND\nexit {status}\n")
    program.chmod(0o755)
    done = subprocess.run(["sh", script], capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode == 0
    assert done.stdout.startswith(expected)

    workflow = yaml.safe_load((ROOT / ".github/workflows/audit.yml").read_text())
    step = workflow["jobs"]["audit"]["steps"][-1]
    environment = os.environ | step["env"]
    weekly = subprocess.run(
        ["sh", "-ec", step["run"]], cwd=tmp_path, env=environment, check=False, timeout=30
    )
    assert weekly.returncode == status


BOUNDED = re.compile(r'[a-z0-9-]+>=[0-9.]+(; sys_platform [=!]= "win32")?')


@pytest.mark.parametrize("name", ["client.in", "cli.in", "server.in", "nats.in"])
def test_every_library_has_a_lower_bound(name):
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    for line in [line for line in lines if not line.startswith("#")]:
        assert BOUNDED.fullmatch(line), f"{line}: add the oldest version that passes the tests"


def test_the_command_of_the_image_is_the_one_that_pip_installs():
    """In a container it is process 1, which ignores SIGTERM until `main` installs a handler."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    module, _, function = project["scripts"]["replog"].partition(":")
    assert f"'from {module} import {function}'" in (ROOT / "Dockerfile").read_text()


@pytest.mark.parametrize("port_variable", [None, "", "9000", "tcp://10.96.0.10:8000"])
def test_health_check_uses_the_configured_port(monkeypatch, port_variable):
    environment = {"REPLOG_ROLE": "secondary", "REPLOG_DATA_DIR": "data"}
    monkeypatch.delenv("REPLOG_PORT", raising=False)
    if port_variable is not None:
        environment["REPLOG_PORT"] = port_variable
        monkeypatch.setenv("REPLOG_PORT", port_variable)
    ports = []

    def connect(_host, port, **_options):
        ports.append(port)
        raise ConnectionRefusedError

    monkeypatch.setattr(http.client, "HTTPConnection", connect)
    [check] = re.findall(r'python -IS -c "(.*)"', (ROOT / "Dockerfile").read_text())
    with pytest.raises(ConnectionRefusedError):
        exec(check, {})
    assert ports == [load_settings(flags={}, environment=environment).port]
