"""Git for Windows changes no line ending in a checkout."""

import os
import shutil
import subprocess

from tests.project.source import ROOT
from tests.support.tools import needs

FILES = [
    ".gitattributes",
    "Makefile",
    "requirements/setup.sh",
    "tests/tools/notary/releases/1.0.0/export/entries.csv",
    "tests/storage/vectors/bad/entry-line-ends-in-crlf.ndjson",
]


@needs("git")
def test_checkout_with_autocrlf_has_the_same_bytes(tmp_path):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    for command in ("init", "add .", "checkout-index --all --prefix=copy/"):
        subprocess.run(
            ["git", "-c", "core.autocrlf=true", *command.split()],
            cwd=tmp_path,
            env={"PATH": os.environ["PATH"]},
            check=True,
        )
    for name in FILES:
        assert (tmp_path / "copy" / name).read_bytes() == (ROOT / name).read_bytes(), name
