"""The report compares round by round, and updates the documents."""

from dataclasses import replace

import pytest

from benchmarks.machine import Machine
from benchmarks.peers import ROOT, BenchmarkError
from benchmarks.peers.bulk import BulkSample
from benchmarks.peers.libraries import LibrarySample
from benchmarks.peers.load import Sample
from benchmarks.peers.report import (
    METHODS_PAGE,
    PAGE,
    README,
    BulkResult,
    Conditions,
    SlowDiskResult,
    TracingCost,
    bulk_report,
    library_report,
    single_report,
    slow_disk_report,
    write,
)
from benchmarks.report import summarize, two_digits


def rounds(*rates):
    return [Sample(rate, p50_ms=1.5, p99_ms=4.0, cpu_us=1800.0) for rate in rates]


def bulk_result(system, size, rates_by_method):
    samples = {
        method: [BulkSample(rate, client_cpu_us=0.5, server_cpu_us=3.0) for rate in rates]
        for method, rates in rates_by_method.items()
    }
    return BulkResult(system, size, samples)


MACHINE = Machine("Linux 6.1", "a processor", 2, "3.11", "ext4", summarize([0.2]))
IDLE = Conditions(rounds=3, machine=MACHINE, others_percent=2.0)


def single(conditions=IDLE):
    samples = {
        1: {"replog": rounds(50, 50, 50), "A": rounds(100, 100, 100), "B": rounds(80, 80, 80)},
        32: {"replog": rounds(900, 600, 30), "A": rounds(300, 100, 15), "B": rounds(900, 600, 30)},
    }
    return single_report(samples, 1.0, conditions)


def libraries():
    samples = {"combined": [LibrarySample(900, 15, 250)], "A": [LibrarySample(300, 60, 2000)]}
    return library_report({32: samples}, 1.0, IDLE)


def bulk(conditions=IDLE):
    ours = {"replog-producer": [90], "replog-append-many": [200], "replog-read": [600]}
    theirs = {"jetstream-async": [50], "jetstream-batches": [100], "jetstream-consumer": [200]}
    results = [bulk_result("replog", 127, ours), bulk_result("A", 133, theirs)]
    return bulk_report(results, 1000, conditions)


def slow_disk(conditions=IDLE):
    result = SlowDiskResult({1: {"replog": rounds(30), "A": rounds(20)}}, {"replog": 3, "A": 3.5})
    costs = [TracingCost(rounds(90), rounds(100)), TracingCost(rounds(40), rounds(50))]
    return slow_disk_report(result, costs, 1.0, conditions)


def test_slow_disk_report_has_the_rates_and_the_cost_of_strace():
    assert "| A | 1 | 20 | 1.5 | 4.0 | 1,800 | 1.5 (1.5-1.5) |" in slow_disk().details
    assert "| A | 3.5 | 0.80 (0.80-0.80) |" in slow_disk().details


def test_ratio_is_the_median_of_the_rounds_and_not_the_ratio_of_medians():
    assert "| A | 32 | 100 | 1.5 | 4.0 | 1,800 | 3.0 (2.0-6.0) |" in single().details


def test_summary_has_one_rate_for_each_system_and_number_of_clients():
    rows = single().summary.splitlines()[2:]
    assert rows == ["| replog | 50 | 600 |", "| A | 100 | 100 |", "| B | 80 | 600 |"]


def test_bulk_table_compares_a_peer_with_each_method_of_replog():
    row = "| A, async publish | 50 | 0.50 | 3.0 | 1.8 (1.8-1.8) | 4.0 (4.0-4.0) |"
    assert row in bulk().details


@pytest.mark.parametrize(
    ("value", "text"), [(13_570, "14,000"), (996, "1,000"), (9.96, "10"), (0.0304, "0.030")]
)
def test_figures_have_two_significant_digits(value, text):
    assert two_digits(value) == text


@pytest.mark.parametrize(
    ("part", "text"),
    [(single, "summary"), (single, "details"), (slow_disk, "details"), (bulk, "details")],
)
def test_report_warns_about_a_busy_machine_and_about_tmpfs(part, text):
    def render(**changes):
        return getattr(part(replace(IDLE, **changes)), text)

    assert "unreliable" not in render()
    assert "other programs used 40%" in render(others_percent=40.0)
    assert "on tmpfs" in render(machine=replace(MACHINE, filesystem="tmpfs"))


@pytest.fixture
def documents(tmp_path):
    for name in (README, PAGE, METHODS_PAGE):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text((ROOT / name).read_text())
    return tmp_path


@pytest.mark.parametrize(
    "report", [single(), slow_disk(), libraries(), bulk()], ids=lambda report: report.part
)
def test_write_replaces_only_its_generated_part_of_the_real_documents(documents, report):
    write(report, documents)
    begin, end = report.markers
    for name, generated in ((README, report.summary), (report.page, report.details)):
        expected = (ROOT / name).read_text()
        if generated:
            before, after = expected.split(begin)[0], expected.split(end)[1]
            expected = f"{before}{begin}\n\n{generated}\n\n{end}{after}"
        assert (documents / name).read_text() == expected


def test_write_changes_nothing_when_a_marker_is_missing(documents):
    (documents / PAGE).write_text(single().markers[0])
    with pytest.raises(BenchmarkError, match=PAGE):
        write(single(), documents)
    assert (documents / README).read_text() == (ROOT / README).read_text()
