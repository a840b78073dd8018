"""Well-behaved clients that run during an attack, in their own process to isolate timing.

Run it as `python -m reliability.normal_clients PORT`. It appends until its standard input closes.
It prints one line when it starts, and an `Appended` as JSON when it ends.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from dataclasses import asdict, dataclass, field

from reliability.subprogram import when_input_ends
from tests.http.raw import Answer, Connection

CLIENTS = 4
NEWCOMERS = 2
"""Clients more that connect anew for each append, as a command line does."""
REST_S = 0.02
"""Between two appends of a client."""


@dataclass
class Appended:
    """The results of the appends.

    Attributes:
        took_s: The latencies of clients that reuse their connections.
        new_took_s: The latencies of clients that reconnect, including the connection time.
        failed: The responses other than 200.
    """

    took_s: list[float] = field(default_factory=list)
    new_took_s: list[float] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    def tell(self) -> str:
        return json.dumps(asdict(self))

    def take(self, told: bytes) -> None:
        """Load the results that another process reported."""
        values = json.loads(told)
        self.took_s.extend(map(float, values["took_s"]))
        self.new_took_s.extend(map(float, values["new_took_s"]))
        self.failed.extend(map(str, values["failed"]))


def append_until(ending: threading.Event, port: int) -> Appended:
    """Append one after the other, at a steady pace, by `CLIENTS` clients and `NEWCOMERS`."""
    appended = Appended()
    works = [_append] * CLIENTS + [_append_anew] * NEWCOMERS
    threads = [
        threading.Thread(target=work, args=(number, ending, port, appended))
        for number, work in enumerate(works)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return appended


def _append(number: int, ending: threading.Event, port: int, appended: Appended) -> None:
    made = 0
    try:
        with Connection(port) as connection:
            while not ending.wait(REST_S):
                made += 1
                body = _body(number, made)
                began = time.monotonic()
                answer = connection.append(body)
                appended.took_s.append(time.monotonic() - began)
                _judge(answer, appended)
    except (OSError, EOFError) as error:
        appended.failed.append(repr(error))


def _append_anew(number: int, ending: threading.Event, port: int, appended: Appended) -> None:
    made = 0
    while not ending.wait(REST_S):
        made += 1
        body = _body(number, made)
        began = time.monotonic()
        try:
            with Connection(port) as connection:
                answer = connection.append(body)
        except (OSError, EOFError) as error:
            appended.failed.append(f"a new connection failed with {error!r}")
            continue
        appended.new_took_s.append(time.monotonic() - began)
        _judge(answer, appended)


def _body(number: int, made: int) -> bytes:
    return json.dumps({"message": f"normal {number} {made}"}).encode()


def _judge(answer: Answer, appended: Appended) -> None:
    if answer.status != 200:
        appended.failed.append(f"{answer.status} {answer.body!r}")


def main() -> None:
    ending = when_input_ends()
    print("begun", flush=True)
    print(append_until(ending, int(sys.argv[1])).tell(), flush=True)


if __name__ == "__main__":
    main()
