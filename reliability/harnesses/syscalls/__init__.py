"""Rows 4 and 5: failing system calls, and a kill at each system call."""

from __future__ import annotations

from functools import partial

from reliability.harness import Harness, Mode, always
from reliability.harnesses.syscalls import crash_points, loop_device, response_order, short_writes
from reliability.harnesses.syscalls.call_plan import (
    FAILING,
    KILLING,
    case_of,
    failing_mode_of,
    killing_mode_of,
    run_failing,
    run_killing,
)
from reliability.harnesses.syscalls.programs import SCENARIOS
from tests.support.prerequisites import LOOP_MOUNTS, MOUNTS, STRACE

HARNESSES = (
    Harness(
        name="failing-calls",
        row=4,
        guarantee="a failed write or sync is never acknowledged",
        method=(
            "strace fails each sync, write, rename, removal and truncation of a master "
            "or a secondary in turn, from eight initial states, or five with failover"
        ),
        unit="calls",
        cases=sum(series.calls_max for series in FAILING),
        run=run_failing,
        quick=partial(
            run_failing,
            case_of(FAILING, "an elected voter", "writer", "fdatasync", 8),
            is_timed=False,
        ),
        mode_of=failing_mode_of,
        minutes=2.5,
        needs=(STRACE,),
    ),
    Harness(
        name="short-writes",
        row=4,
        guarantee="a failed write or sync is never acknowledged",
        method=(
            "the kernel cuts a batch write of a master or a secondary "
            "short after each possible number of bytes"
        ),
        unit="writes",
        cases=short_writes.CASES,
        per_case=short_writes.LENGTHS,
        run=short_writes.run_case,
        quick=partial(short_writes.run_case, 4),
        minutes=1,
        needs=(MOUNTS,),
    ),
    Harness(
        name="failing-disks",
        row=4,
        guarantee="a failed write or sync is never acknowledged",
        method=(
            "the device under one node's ext4 fails under load; a trace must show "
            "that the node syncs no more and exits within 1 s. In one case, the failure "
            "passes, and the node continues without a remount"
        ),
        unit="disks",
        cases=100,
        run=loop_device.run_case,
        quick=partial(loop_device.run_case, 0, is_timed=False),
        minutes=1.5,
        needs=(LOOP_MOUNTS, STRACE),
    ),
    Harness(
        name="kill-at-each-call",
        row=5,
        guarantee="every system call boundary is crash-safe",
        method="a program that opens, appends, rolls, truncates, stores epochs, adopts or repairs "
        "is killed by strace at each of its calls, and the order of its calls is checked",
        unit="groups of calls",
        cases=len(SCENARIOS) * crash_points.PARTS,
        run=crash_points.run_part,
        quick=partial(crash_points.run_part, 50),
        mode_of=always(Mode.NO_CLUSTER),
        minutes=1,
        needs=(STRACE,),
    ),
    Harness(
        name="responses-after-syncs",
        row=5,
        guarantee="every system call boundary is crash-safe",
        method=(
            "a master and a secondary are traced under load: no response or "
            "acknowledgement is sent before its data is synced"
        ),
        unit="runs",
        cases=50,
        run=response_order.run_case,
        quick=partial(response_order.run_case, 4),
        minutes=0.5,
        needs=(STRACE,),
    ),
    Harness(
        name="kill-nodes-at-each-call",
        row=5,
        guarantee="every system call boundary is crash-safe",
        method=(
            "a master or a secondary is killed by strace at each call that "
            "changes its disk, from eight initial states, or five with failover"
        ),
        unit="calls",
        cases=sum(series.calls_max for series in KILLING),
        run=run_killing,
        quick=partial(run_killing, case_of(KILLING, "a deposed master", "writer", "fdatasync", 3)),
        mode_of=killing_mode_of,
        minutes=1.5,
        needs=(STRACE,),
    ),
)
