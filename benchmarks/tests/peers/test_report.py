"""The report compares round by round, names the losses, and updates both documents."""

from dataclasses import replace

import pytest

from benchmarks.machine import Machine
from benchmarks.peers import BenchmarkError
from benchmarks.peers.__main__ import ROOT
from benchmarks.peers.load import Sample
from benchmarks.peers.report import BEGIN, END, PAGE, README, Results, full_report, summary, write
from benchmarks.report import summarize


def rounds(*rates):
    return [Sample(rate, p50_ms=1.5, p99_ms=4.0, cpu_us=1800.0) for rate in rates]


MACHINE = Machine("Linux 6.1", "a processor", 2, "3.11", "ext4", summarize([0.2]))
RESULTS = Results(
    samples={
        1: {"replog": rounds(50, 50, 50), "A": rounds(100, 100, 100), "B": rounds(80, 80, 80)},
        32: {"replog": rounds(900, 600, 30), "A": rounds(300, 100, 15), "B": rounds(900, 600, 30)},
    },
    rounds=3,
    seconds=1.0,
    machine=MACHINE,
    others_percent=2.0,
)


def test_ratio_is_the_median_of_the_rounds_and_not_the_ratio_of_medians():
    assert "| A | 32 | 100 | 1.50 | 4.00 | 1,800 | 3.00 (2.00-6.00) |" in full_report(RESULTS)


def test_summary_names_exactly_the_cases_in_which_replog_is_slower():
    table, losses = summary(RESULTS).split("\n\n")
    assert "| A | 100 (0.50×) | 100 (3.00×) |" in table
    assert losses == "With 1 client, replog is slower than A and B."


@pytest.mark.parametrize("render", [summary, full_report])
def test_report_warns_about_a_busy_machine_and_about_tmpfs(render):
    assert "unreliable" not in render(RESULTS)
    assert "other programs used 40%" in render(replace(RESULTS, others_percent=40.0))
    assert "on tmpfs" in render(replace(RESULTS, machine=replace(MACHINE, filesystem="tmpfs")))


@pytest.fixture
def documents(tmp_path):
    (tmp_path / PAGE).parent.mkdir(parents=True)
    for name in (README, PAGE):
        (tmp_path / name).write_text((ROOT / name).read_text())
    return tmp_path


def test_write_replaces_only_the_generated_part_of_the_real_documents(documents):
    write(RESULTS, documents)
    for name, generated in ((README, summary(RESULTS)), (PAGE, full_report(RESULTS))):
        original = (ROOT / name).read_text()
        before, after = original.split(BEGIN)[0], original.split(END)[1]
        assert (documents / name).read_text() == f"{before}{BEGIN}\n\n{generated}\n\n{END}{after}"


def test_write_changes_nothing_when_a_marker_is_missing(documents):
    (documents / PAGE).write_text(BEGIN)
    with pytest.raises(BenchmarkError, match=PAGE):
        write(RESULTS, documents)
    assert (documents / README).read_text() == (ROOT / README).read_text()
