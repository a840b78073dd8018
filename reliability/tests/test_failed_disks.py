"""The checks of row 4 detect wrong behaviour after a disk failure."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from reliability.harnesses.syscalls.after_failure import (
    Failure,
    first_failure,
    refused_but_written,
    syncs_after,
)
from reliability.harnesses.syscalls.loop_device import BRIEF_FAILURE_CASE, loop_disk, run_case
from reliability.strace_parser import Call, ProcessExit, Trace
from tests.support.prerequisites import LOOP_MOUNTS
from tests.support.skips import require

SEGMENT = "/d/segments/00000000000000000001.ndjson"
MARKS = "/d/marks"


def make_call(
    line: int,
    name: str,
    path: str,
    *,
    error: str | None = None,
    arguments: str = "",
    descriptor: int = 3,
    lasts: int = 0,
) -> Call:
    """Return a call that started at the given line of a trace. Each line counts as one second."""
    return Call(
        name=name,
        path=path,
        descriptor=descriptor,
        arguments=arguments,
        start_line=line,
        end_line=line + lasts,
        at_s=line,
        took_s=lasts,
        result=0 if error is None else -1,
        error=error,
    )


def failure(call: Call) -> Failure:
    return Failure(call, 0.0)


FAILED = make_call(10, "fdatasync", SEGMENT, error="EIO", lasts=2)


def test_the_failure_that_returned_first_counts_and_time_runs_from_its_return() -> None:
    """Errors on other files, missing names and writes to a full disk are not disk failures."""
    before = [
        make_call(1, "write", "socket:[7]", error="EIO"),
        make_call(2, "openat", "/d/node.json.new", error="ENOENT"),
        make_call(3, "pwrite64", SEGMENT, error="ENOSPC"),
        make_call(4, "fdatasync", SEGMENT),
        make_call(9, "pwrite64", MARKS, error="EROFS", lasts=9),
    ]
    found = first_failure(Trace((*before, FAILED), ProcessExit(12.5, 1)), "/d")
    assert found == Failure(FAILED, 0.5)
    assert found.is_sync
    written = make_call(5, "pwrite64", SEGMENT, error="EROFS")
    assert not first_failure(Trace((*before, written, FAILED), ProcessExit(12.5, 1)), "/d").is_sync


def test_a_sync_that_failed_with_enospc_counts_as_a_disk_failure() -> None:
    full = make_call(5, "fdatasync", SEGMENT, error="ENOSPC")
    assert first_failure(Trace((full, FAILED), ProcessExit(12.5, 1)), "/d").call is full


@pytest.mark.parametrize(
    ("trace", "message"),
    [
        (
            Trace((make_call(1, "fdatasync", SEGMENT),), ProcessExit(2.0, 1)),
            "no call failed among 1",
        ),
        (Trace((FAILED,), None), "did not see the process exit"),
    ],
)
def test_a_trace_without_a_failure_or_an_exit_is_rejected(trace: Trace, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        first_failure(trace, "/d")


@pytest.mark.parametrize(
    "again",
    [
        make_call(13, "fdatasync", SEGMENT),
        make_call(13, "fsync", SEGMENT, error="EIO"),
        make_call(13, "fdatasync", SEGMENT, descriptor=4),
        make_call(13, "sync_file_range", MARKS),
        make_call(13, "fsync", "/d/segments"),
    ],
    ids=["again", "again and again", "another descriptor", "another file", "names"],
)
def test_every_sync_after_a_failed_sync_is_reported(again: Call) -> None:
    assert syncs_after(failure(FAILED), [FAILED, again], "/d") == [again]


def test_running_syncs_and_other_calls_are_allowed_after_a_failed_sync() -> None:
    calls = [
        make_call(3, "fdatasync", SEGMENT),
        make_call(11, "fsync", "/d/segments"),
        FAILED,
        make_call(13, "pwrite64", MARKS),
        make_call(14, "fsync", "/elsewhere"),
    ]
    assert syncs_after(failure(FAILED), calls, "/d") == []


def test_after_a_failed_write_only_a_sync_of_that_file_is_reported() -> None:
    written = make_call(10, "pwrite64", SEGMENT, error="EROFS")
    other = make_call(11, "fdatasync", MARKS)
    same = make_call(12, "fdatasync", SEGMENT, descriptor=8)
    assert syncs_after(failure(written), [written, other, same], "/d") == [same]


def test_refusal_of_a_partly_written_message_is_reported() -> None:
    data = (
        r'"{\"id\":1,\"message\":\"a = \\\"\303\244\\\"\"}\n{\"id\":2,\"message\":\"b\"}\n", 44, 0'
    )
    calls = [
        make_call(1, "pwrite64", SEGMENT, arguments=data, error="EIO"),
        make_call(2, "pwrite64", "/elsewhere", arguments=data),
        Call(name="pwrite64", path=SEGMENT, arguments=data, result=0),
    ]
    assert refused_but_written(["b"], calls, "/d") == []
    calls.append(Call(name="pwrite64", path=SEGMENT, arguments=data, result=40))
    assert refused_but_written(["b", "c"], calls, "/d") == ["b"]
    assert refused_but_written(['a = "ä"'], calls, "/d") == ['a = "ä"']


def test_filling_a_disk_allows_for_space_used_by_write_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(LOOP_MOUNTS)
    real, checks = os.statvfs, 0

    def overstate_once(path: Path) -> os.statvfs_result:
        nonlocal checks
        checks += 1
        stats = list(real(path))
        stats[4] += 100 * (checks == 1)  # f_bavail, in blocks
        return os.statvfs_result(stats)

    memory = tmp_path / "memory"
    with loop_disk(memory, tmp_path / "disk", turns_read_only=False) as disk:
        monkeypatch.setattr(os, "statvfs", overstate_once)
        disk.exhaust_space(leave=0)
        assert (checks, real(memory).f_bavail) == (2, 0)
        disk.release_space()


def test_node_that_restarts_after_a_brief_failure_of_ext4_loses_nothing(tmp_path: Path) -> None:
    require(LOOP_MOUNTS)
    assert run_case(BRIEF_FAILURE_CASE, tmp_path) == {"failed": 1}
