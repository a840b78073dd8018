"""`python -m benchmarks.conditions` measures the operators of `where` on an old log, and `jq`.

One node holds the events, and has built its field index. Each figure is a median of CPU times. The
program fails unless `jq` finds as many entries in the node's segment files as the node does.
"""

from __future__ import annotations

import argparse
import resource
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from urllib.parse import urlencode

from benchmarks import field_index
from benchmarks.events import old_log
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import linked_copy, running_node
from benchmarks.report import markdown_table, two_digits
from tests.support.cluster import MASTER, Node, call

SEARCHES = {
    "user.id=7001": None,
    "user.id=7002": None,
    "user.id=7003": None,
    "user.id|=7001 user.id|=7002 user.id|=7003": None,
    "user.id=7001 action!=view": None,
    "user.id=7001 request>r000010000": None,
    "request=r000000017": None,
    "action=pay": None,
    "action!=view": None,
    "user.id>=14990": ".user.id >= 14990",
    "user.id>=7001 user.id<=7003": ".user.id >= 7001 and .user.id <= 7003",
    "request<r000000100": '.request < "r000000100"',
    "changes.old>=ffff": 'any(.changes[]; .old >= "ffff")',
    "request^=r0000001": '.request | startswith("r0000001")',
    "error^=": ".error != null",
}
"""The conditions of each search and, if it is compared with `jq`, the same test for that."""


def _search(node: Node, conditions: str) -> tuple[float, int]:
    """Return the node's CPU time, and the number of matches."""
    query = urlencode([("where", text) for text in conditions.split()])
    before_s = process_cpu_s(node.pid)
    response = call("GET", f"{node.url}/logs?{query}").raise_for_status()
    return process_cpu_s(node.pid) - before_s, response.content.count(b'{"id":')


def _run_jq(node: Node, test: str) -> tuple[float, int]:
    program = f"select(.message) | select(.message | fromjson | {test})"
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    output = subprocess.check_output(["jq", "-c", program, *node.segment_files()])  # noqa: S603, S607
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, output.count(b"\n")


def _measure(node: Node, other: Node | None, rounds: int) -> list[list[str]]:
    times = {conditions: (list[float](), list[float]()) for conditions in SEARCHES}
    for _ in range(rounds):  # Alternating keeps a change of the machine's load out of the ratios.
        for conditions, (ours, before) in times.items():
            ours.append(_search(node, conditions)[0])
            if other is not None and not set("!<>^|") & set(conditions):
                before.append(_search(other, conditions)[0])
    rows = []
    for conditions, (ours, before) in times.items():
        _, count = _search(node, conditions)
        jq_s, jq_count = _run_jq(node, test) if (test := SEARCHES[conditions]) else (0.0, count)
        if jq_count != count:
            sys.exit(f"{conditions}: the node finds {count} entries, but jq finds {jq_count}")
        cpu_s = [median(ours), jq_s, *([median(before or [0])] if other else [])]
        title = " ".join(f"`{text}`" for text in conditions.replace("|", "\\|").split())
        rows.append([title, f"{count:,}", *(two_digits(1000 * s) if s else "-" for s in cpu_s)])
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.conditions", description=__doc__)
    parser.add_argument("--entries", type=int, default=30_000, help="the length of the log")
    parser.add_argument("--rounds", type=int, default=7, help="how often the node searches")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="also time this version")
    options = parser.parse_args(arguments)
    if shutil.which("jq") is None:
        sys.exit("jq is not installed: apt-get install jq")
    with TemporaryDirectory(prefix="replog-conditions-") as temporary, ExitStack() as stack:
        directory, other = Path(temporary), None
        old_log(options.entries).write(directory / MASTER)
        field_index.first_build(directory)
        if options.before:
            copy = stack.enter_context(linked_copy(directory))
            other = stack.enter_context(running_node(copy, checkout=options.before))
        rows = _measure(stack.enter_context(running_node(directory)), other, options.rounds)
    header = ["Conditions", "Matches", "Node's CPU, ms", "`jq`, ms"]
    print(markdown_table([*header, *["Before, ms"] * bool(options.before)], rows))


if __name__ == "__main__":
    main()
