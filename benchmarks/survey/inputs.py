"""The survey's events, and the files that hold them."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

from benchmarks.events import dumped_events

TOPIC_COUNT = 250
USER_COUNT = 5000
_START = datetime(2026, 1, 1, tzinfo=UTC)
_WORDS = ("order", "paid", "refund", "Straße", "José", "замовлення", "東京", '"quoted"', "a;b")
_RARE_NOTE = "Rückbuchung"


@dataclass(frozen=True, slots=True)
class Event:
    """A JSON message of about 1.2 KB, and the fields by which the features select it."""

    message: str
    at: str
    org: str
    email: str
    action: str
    amount: float
    note: str


def make_events(count: int) -> list[Event]:
    """Return the same events each time. Every other one has its non-ASCII letters as escapes."""
    random = Random(1)  # noqa: S311 - the same events each time
    events = []
    for number, text in zip(range(count), dumped_events(), strict=False):
        document = json.loads(text)
        fields = {
            "at": (_START + timedelta(minutes=number)).isoformat(),
            "org": f"org-{number % TOPIC_COUNT:03}",
            "email": f"user{number % USER_COUNT}@acme.example",
            "action": document["action"],
            "amount": random.randrange(100_000) / 100,
            "note": " ".join(random.choices(_WORDS, k=8)),
        }
        if number % 1000 == 7:
            fields["note"] = _RARE_NOTE
        message = json.dumps(document | fields, ensure_ascii=number % 2 == 0)
        events.append(Event(message, **fields))
    return events


def write_files(directory: Path, events: Sequence[Event]) -> None:
    """Write `events.jsonl`, `events.csv`, and as many stack traces in `traces.jsonl`."""
    _write_lines(directory / "events.jsonl", (event.message for event in events))
    _write_lines(directory / "traces.jsonl", map(_stack_trace, range(len(events))))
    with (directory / "events.csv").open("w", encoding="utf-8", newline="") as file:
        table = csv.writer(file)
        table.writerow(["at", "org", "email", "action", "amount", "note"])
        for event in events:
            amount = f"{event.amount:.2f}"
            table.writerow([event.at, event.org, event.email, event.action, amount, event.note])


def _stack_trace(number: int) -> str:
    frame = f'  File "orders.py", line {number % 999}, in pay\n\tcharge(order)\n'
    return json.dumps(f"Traceback:\n{frame * 20}KeyError: 'Müller {number}'")


def _write_lines(path: Path, lines: Iterable[str]) -> None:
    with path.open("w", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in lines)
