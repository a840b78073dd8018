"""Settings for all tests: marks by directory, scheduling, and skipped Docker tests."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator
from pathlib import Path

import hypothesis
import pytest

REQUIRE_DOCKER = "REPLOG_REQUIRE_DOCKER"
"""Set to 1 (as .ci/run does) it turns a skipped Docker test into a failure."""

MARK_OF_DIRECTORY = {
    "tests/processes": pytest.mark.processes,
    "tests/console": pytest.mark.processes,
    "tests/docker": pytest.mark.docker,
    "reliability/tests": pytest.mark.slow,
}

NETWORK = frozenset({"tests/console", "tests/docker"})
"""One after the other: a browser gives up its requests when an engine adds a network."""


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """What is collected stays to the end: let no search for garbage go through it."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # The marks must exist before `-m` selects tests.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    root = Path(__file__).parent
    for item in items:
        directory = "/".join(item.path.relative_to(root).parts[:2])
        mark = MARK_OF_DIRECTORY.get(directory)
        if mark is not None:
            item.add_marker(mark)
        if directory in NETWORK:
            item.add_marker(pytest.mark.xdist_group("network"))
    # Long ones first: the last worker is not left alone with them.
    items.sort(key=lambda item: not any(map(item.get_closest_marker, ("docker", "slow"))))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Tests wait as much as they compute: two at a time keep a core busy (147 s -> 115 s)."""
    return 2 * (os.cpu_count() or 1)


hypothesis.settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize=True,  # seeded: the same change gets the same examples
)
hypothesis.settings.load_profile("patient")  # a busy machine is slow, and nothing is wrong


def pytest_configure(config: pytest.Config) -> None:
    """Let signals reach the processes that tests start, also when the run is in the background.

    A shell starts what it puts in the background with SIGINT ignored, and nohup with SIGHUP;
    children inherit that. A handler they do not inherit, and this run goes on all the same.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and item.get_closest_marker("docker") and os.environ.get(REQUIRE_DOCKER):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{REQUIRE_DOCKER} is set, and this Docker test was skipped: {reason}"
    return report


@pytest.fixture(autouse=True)
def _signals_as_they_were() -> Generator[None, None, None]:
    """A server command that was run inside this process keeps SIGTERM to its end, as it must."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(autouse=True)
def _no_settings_of_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """A REPLOG_PORT in a developer's shell must not decide what a test sees.

    REPLOG_REQUIRE_DOCKER and names that begin with REPLOG_TEST_ are the tests' own.
    """
    for name in list(os.environ):
        if name.startswith("REPLOG_") and not name.startswith((REQUIRE_DOCKER, "REPLOG_TEST_")):
            monkeypatch.delenv(name)
