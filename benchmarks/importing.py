"""`python -m benchmarks.importing` gives the rate and memory of `replog import` and `append -`."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks.events import events
from benchmarks.nodes import benchmark_cluster
from replog import Client


@dataclass(frozen=True)
class Layout:
    start: bytes = b""
    separator: bytes = b"\n"
    end: bytes = b"\n"
    encode: Callable[[bytes], bytes] = bytes
    options: tuple[str, ...] = ()


LAYOUTS = {
    "jsonl": Layout(),
    "array": Layout(b"[", b",", b"]"),
    "indented": Layout(encode=msgspec.json.format),
    "split": Layout(b'{"Records":[', b",", b"]}", options=("--split", "Records")),
    "csv": Layout(b"kind,event\n", encode=lambda event: b'audit,"%b"' % event.replace(b'"', b'""')),
    "tsv": Layout(b"kind\tevent\n", encode=lambda event: b"audit\t%b" % event),
    "lines": Layout(options=("--format", "lines")),
}


def write_file(path: Path, layout: Layout, size_bytes: int) -> int:
    """Return the number of records."""
    records, count = map(layout.encode, events()), 1
    with path.open("wb") as file:
        written = file.write(layout.start + next(records))
        while written < size_bytes:
            written += file.write(layout.separator + next(records))
            count += 1
        file.write(layout.end)
    return count


def measure(name: str, arguments: list[str], path: Path, count: int) -> None:
    """Load a file into three new nodes, and print the rate and the command's peak memory."""
    with (
        tempfile.TemporaryDirectory() as directory,
        benchmark_cluster(Path(directory)) as cluster,
        path.open("rb") as stdin,
    ):
        cluster.start_all().wait_voting()
        command = [sys.executable, "-m", "replog", *arguments, "--url", ",".join(cluster.urls)]
        environment = os.environ | {"XDG_STATE_HOME": directory}
        started = time.monotonic()
        with subprocess.Popen(  # noqa: S603
            command, stdin=stdin, stdout=subprocess.DEVNULL, env=environment
        ) as process:
            _, status, usage = os.wait4(process.pid, 0)
        seconds = time.monotonic() - started
        assert status == 0, f"{name} ended with {status}"
        with Client(cluster.urls) as client:
            [last] = client.read(last=1, level="master")
        assert last.id == count, f"{name} stored {last.id} of {count} records"
    cpu_s, memory_mb = usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024
    print(f"{name:16} {count / seconds:9,.0f}  {cpu_s:11.1f}  {memory_mb:9.0f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.importing", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--formats", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    options = parser.parse_args()
    print("command          entries/s  CPU seconds  memory MB")
    for name in options.formats:
        with tempfile.TemporaryDirectory() as directory:
            path, layout = Path(directory, "events"), LAYOUTS[name]
            count = write_file(path, layout, options.megabytes * 10**6)
            if name == "jsonl":
                measure("append -", ["append", "-"], path, count)
            measure(f"import {name}", ["import", str(path), *layout.options], path, count)


if __name__ == "__main__":
    main()
