"""The comparison uses only versions that can fsync on a majority."""

import pytest

from benchmarks.peers import BenchmarkError
from benchmarks.peers.programs import NATS, VALKEY, Program, find


def install(directory, name, version_output):
    directory.mkdir(exist_ok=True)
    (directory / name).write_text(f"#!/bin/sh\necho '{version_output}'\n")
    (directory / name).chmod(0o755)
    return directory


@pytest.mark.parametrize(
    ("requirement", "name", "output", "reason"),
    [
        (NATS, "nats-server", "nats-server: v2.9.25", "2.9.25, which lacks `sync_interval"),
        (NATS, "nats-server", "nats-server: v2.10.22", "2.10.22, which lacks `sync_interval"),
        (VALKEY, "redis-server", "Redis server v=7.0.15 malloc=jemalloc-5.3.0", "lacks WAITAOF"),
        (NATS, "nats-server", "unknown flag", "did not report a version"),
        (NATS, "other", "v9.0", "nats-server was not found"),
    ],
)
def test_unsuitable_program_is_refused_with_the_reason(tmp_path, requirement, name, output, reason):
    with pytest.raises(BenchmarkError, match=reason) as raised:
        find(requirement, [install(tmp_path, name, output)])
    assert requirement.sources in str(raised.value)


def test_first_suitable_version_is_chosen(tmp_path):
    versions = ("2.9.10", "2.10.23", "2.12.0")
    directories = [install(tmp_path / one, "nats-server", f"v{one}") for one in versions]
    assert find(NATS, directories) == Program(tmp_path / "2.10.23/nats-server", "2.10.23")
