"""Measure searches and a whole-log read, and how long appends take during each.

    python -m benchmarks.search [QUERY ...]

It starts one node and takes under a minute. A rate is the number of entries that the node scans
in one second of CPU time.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import threading
import time
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from urllib.parse import quote, urlsplit

from benchmarks.machine import process_cpu_s
from benchmarks.nodes import benchmark_cluster
from benchmarks.report import two_digits
from replog import Client
from tests.support.cluster import MASTER

ENTRY_COUNT = 200_000
BATCH_ENTRIES = 100
REPEATS = 5
APPEND_SECONDS = 1.5

QUERIES = (
    "by=nobody",
    "contains=req-0012345",
    "contains=needle",
    "contains=NEEDLE&case=ignore",
    "contains=Müller",
    "contains=Ошибка",
    "contains=müller&case=ignore",
    "words=login orders req-0012345",
    "contains=12:3",
    "words=Jürgen completed 12:3",
    "contains=orders",
    "words=request action orders",
    "where=request=req-0012345",
    "where=user.id=42",
    "where=user.id=731942",
    "where=action=login",
    "where=action!=login",
    "where=user.id>=999990",
    "where=time>=2026-11-22T11:59:59+01:00",
)


def _record(random: Random, number: int) -> str:
    """Return an audit record that has escapes in two fields."""
    is_rare = number % 50_000 == 7
    record = {
        "time": f"2026-11-22T10:{random.randrange(60):02}:{random.randrange(60):02}Z",
        "action": random.choice(["login", "logout", "update", "export"]),
        "user": {"id": random.randrange(10**6), "name": "Müller" if is_rare else "Jürgen Weiß"},
        "request": f"req-{number:07}",
        "url": f"/orders?page={number % 9}&sort=date",
        "note": "needle Ошибка" if is_rare else "the request was completed without errors",
    }
    return json.dumps(record, separators=(",", ":")).replace("&", "\\u0026")


def _read(url: str, query: str) -> None:
    connection = HTTPConnection(urlsplit(url).netloc)
    connection.request("GET", f"/logs?{quote(query, safe='=&')}")
    response = connection.getresponse()
    while response.read(1 << 20):
        pass
    connection.close()
    assert response.status == 200, (query, response.status)


def _read_cpu_s(url: str, pid: int, query: str) -> float:
    before = process_cpu_s(pid)
    _read(url, query)
    return process_cpu_s(pid) - before


def _append_delays_ms(client: Client, url: str, query: str) -> list[float]:
    """Return the duration of each append while `query` is read again and again."""
    deadline, delays = time.monotonic() + APPEND_SECONDS, list[float]()

    def keep_reading() -> None:
        while time.monotonic() < deadline:
            _read(url, query)

    reader = threading.Thread(target=keep_reading)
    reader.start()
    while (started_at := time.monotonic()) < deadline:
        client.append("x")
        delays.append(1000 * (time.monotonic() - started_at))
        time.sleep(0.002)
    reader.join()
    return sorted(delays)


def main() -> None:
    queries = ["", *(sys.argv[1:] or QUERIES)]
    with (
        tempfile.TemporaryDirectory() as directory,
        benchmark_cluster(Path(directory), secondaries=0) as cluster,
        Client(cluster.urls) as client,
    ):
        cluster.master.options += ("--field-index", "off")  # This measures scans.
        cluster.start_all()
        url, pid = cluster.url(MASTER), cluster.master.pid
        random = Random(1)  # noqa: S311 - the same log each time
        for first in range(0, ENTRY_COUNT, BATCH_ENTRIES):
            client.append_many([_record(random, first + n) for n in range(BATCH_ENTRIES)])
        cpu_s = {
            query: min(_read_cpu_s(url, pid, query) for _ in range(REPEATS)) for query in queries
        }
        print(f"{'query':30}{'CPU ms':>8}{'entries/s':>12}{'append p50 ms':>15}{'p99 ms':>8}")
        for query in queries:
            delays = _append_delays_ms(client, url, query)
            print(
                f"{query or 'the whole log':30}{1000 * cpu_s[query]:8.0f}"
                f"{two_digits(ENTRY_COUNT / cpu_s[query]):>12}{statistics.median(delays):15.1f}"
                f"{delays[len(delays) * 99 // 100]:8.1f}"
            )


if __name__ == "__main__":
    main()
