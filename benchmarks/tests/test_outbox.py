"""The benchmark of the relay runs to completion."""

import sys

import pytest

from benchmarks import outbox
from tests.support.launching import ROOT


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_every_source_is_drained_and_compared(capsys):
    outbox.main(["--rows", "10", "--rounds", "1", "--idle-seconds", "0.1", "--before", str(ROOT)])
    output = capsys.readouterr().out
    assert (output.count("idle on"), output.count(" ÷ ")) == (2, 4)
