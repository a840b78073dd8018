"""What pyproject.toml puts in a wheel. `test_installation.py` builds and installs one."""

import pkgutil
import tomllib

from replog.__main__ import main
from tests.support.launching import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_installed_command_is_the_cli():
    assert pkgutil.resolve_name(PROJECT["project"]["scripts"]["replog"]) is main


def test_package_data_includes_every_file_that_is_not_python():
    package = ROOT / "src/replog"
    patterns = PROJECT["tool"]["setuptools"]["package-data"]["replog"]
    included = {path for pattern in patterns for path in package.glob(pattern)}
    files = {path for path in package.rglob("[!.]*.*") if not {".py", ".pyc"} & {*path.suffixes}}
    assert files - included == set()
