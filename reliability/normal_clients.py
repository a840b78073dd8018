"""Well-behaved clients that run during an attack, in their own process to isolate timing.

Run it as `python -m reliability.normal_clients PORT`. It appends until its standard input closes.
It prints one line when it starts, and its `AppendResults` as JSON when it ends.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from dataclasses import asdict, dataclass, field

from reliability.subprogram import stdin_closed_event
from tests.http.raw import Connection, Response

CLIENTS = 4
RECONNECTING_CLIENTS = 2
"""The number of additional clients that open a new connection for each append."""
PAUSE_S = 0.02
"""The pause between two appends of a client."""


@dataclass
class AppendResults:
    """The results of the appends.

    Attributes:
        latencies_s: The latencies of clients that reuse their connections.
        reconnect_latencies_s: The latencies of clients that reconnect, including the connection
            time.
        failed: The connection errors and the responses other than 200.
    """

    latencies_s: list[float] = field(default_factory=list)
    reconnect_latencies_s: list[float] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    def add_json(self, data: bytes) -> None:
        """Load the results that another process reported."""
        values = json.loads(data)
        self.latencies_s.extend(map(float, values["latencies_s"]))
        self.reconnect_latencies_s.extend(map(float, values["reconnect_latencies_s"]))
        self.failed.extend(map(str, values["failed"]))


def append_until(stop_event: threading.Event, port: int) -> AppendResults:
    """Run all clients at a steady rate until `stop_event` is set, and return their results."""
    results = AppendResults()
    loops = [_append] * CLIENTS + [_append_reconnecting] * RECONNECTING_CLIENTS
    threads = [
        threading.Thread(target=loop, args=(number, stop_event, port, results))
        for number, loop in enumerate(loops)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return results


def _append(number: int, stop_event: threading.Event, port: int, results: AppendResults) -> None:
    count = 0
    try:
        with Connection(port) as connection:
            while not stop_event.wait(PAUSE_S):
                count += 1
                body = _body(number, count)
                started_at = time.monotonic()
                response = connection.append(body)
                results.latencies_s.append(time.monotonic() - started_at)
                _record_failure(response, results)
    except (OSError, EOFError) as error:
        results.failed.append(repr(error))


def _append_reconnecting(
    number: int, stop_event: threading.Event, port: int, results: AppendResults
) -> None:
    count = 0
    while not stop_event.wait(PAUSE_S):
        count += 1
        body = _body(number, count)
        started_at = time.monotonic()
        try:
            with Connection(port) as connection:
                response = connection.append(body)
        except (OSError, EOFError) as error:
            results.failed.append(f"a new connection failed with {error!r}")
            continue
        results.reconnect_latencies_s.append(time.monotonic() - started_at)
        _record_failure(response, results)


def _body(number: int, count: int) -> bytes:
    return json.dumps({"message": f"normal {number} {count}"}).encode()


def _record_failure(response: Response, results: AppendResults) -> None:
    if response.status != 200:
        results.failed.append(f"{response.status} {response.body!r}")


def main() -> None:
    stop_event = stdin_closed_event()
    print("begun", flush=True)
    print(append_until(stop_event, int(sys.argv[1])).to_json(), flush=True)


if __name__ == "__main__":
    main()
