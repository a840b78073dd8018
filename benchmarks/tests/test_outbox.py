"""The benchmarks of the relay run to completion."""

import sys

import pytest

from benchmarks import outbox, outbox_latency
from tests.support.launching import ROOT


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_every_source_is_drained_and_compared(capsys):
    outbox.main(["--rows", "10", "--rounds", "1", "--idle-seconds", "0.1", "--before", str(ROOT)])
    output = capsys.readouterr().out
    assert (output.count("idle on"), output.count(" ÷ ")) == (2, 4)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_both_poll_intervals_are_timed_and_compared(capsys):
    outbox_latency.main(["--events", "3", "--rounds", "1", "--idle-seconds", "0.1"])
    assert "10ms ÷ 100ms" in capsys.readouterr().out
