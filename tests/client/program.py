"""Runs user programs in separate processes that have already imported the client."""

import sys
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.cluster import clean_environment
from tests.support.launching import launch
from tests.support.waiting import DEADLINE_S


def run(code, *arguments):
    """Return what a program wrote, on stdout and on stderr."""
    with TemporaryDirectory() as directory:
        given, output = Path(directory, "program.py"), Path(directory, "output")
        given.write_text(code)
        process = launch(arguments, clean_environment(), output, stdin=given, program=__name__)
        try:
            process.wait(DEADLINE_S)
        finally:
            process.kill()
        return output.read_text()


def main():
    """Run the program read from stdin."""
    warnings.simplefilter("ignore", DeprecationWarning)  # forking while threads run
    exec(sys.stdin.read(), {"__name__": "__main__"})
