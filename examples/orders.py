"""Event sourcing: a shop that never oversells, and never both ships and cancels an order.

    .venv/bin/python examples/orders.py restock stock-9 5
    .venv/bin/python examples/orders.py order-17 placed stock-9
    .venv/bin/python examples/orders.py order-17 paid
    .venv/bin/python examples/orders.py mail

REPLOG_URL lists the nodes, separated by commas. The default is http://127.0.0.1:8000.

Each order is a topic of events, and each product is a topic of changes to its stock. A command
reads the topics that it depends on, decides, and appends only if none of them has changed meanwhile
(`expect`). Otherwise it reads and decides again. Any number of commands may run at once.
"""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress

from replog import Client, Entry, PreconditionFailedError

NEXT = {
    "new": {"placed"},
    "placed": {"paid", "cancelled"},
    "paid": {"shipped", "cancelled"},
    "shipped": set(),
    "cancelled": set(),
}
"""The events that an order takes in each state: an event has the name of the state after it."""


def state_after(events: Iterable[Entry]) -> tuple[str, int]:
    """Return where the events lead, and the last id. An order ignores what it does not take."""
    state, last_id = "new", 0
    for entry in events:
        state = entry.message if entry.message in NEXT[state] else state
        last_id = entry.id
    return state, last_id


def record(client: Client, order: str, event: str) -> None:
    """Append an event to an order; SystemExit where the order does not take it."""
    moved_on_to = None
    while True:
        state, last_id = state_after(client.read(topic=order, min_id=moved_on_to))
        if event not in NEXT[state]:
            raise SystemExit(f"{order} is {state}, and cannot be {event}")
        try:
            client.append(event, topic=order, expect=last_id, w="majority")
        except PreconditionFailedError as error:
            moved_on_to = error.last_id  # somebody was faster: the decision is made anew
        else:
            return


def place(client: Client, order: str, product: str) -> None:
    """Reserve one item and place the order in one atomic step: both are stored, or neither."""
    moved_on_to = None
    while True:
        state, order_id = state_after(client.read(topic=order, min_id=moved_on_to))
        if "placed" not in NEXT[state]:
            raise SystemExit(f"{order} is {state}, and cannot be placed")
        changes = list(client.read(topic=product, level="master"))
        if sum(int(change.message) for change in changes) < 1:
            raise SystemExit(f"{product} is sold out")
        try:
            client.append_many(
                ["-1", "placed"],
                topics=[product, order],
                expect={product: changes[-1].id, order: order_id},
                w="majority",
            )
        except PreconditionFailedError as error:
            moved_on_to = error.last_id
        else:
            return


def mail(client: Client) -> None:
    """Tell customers of each event. The log keeps the place: the next start goes on there."""

    def send(entry: Entry) -> None:
        print(f"{entry.id}: {entry.topic} is {entry.message}", flush=True)

    print("a mail for each event; Ctrl-C ends it", flush=True)
    client.consume("mailer", send, topic="order-*")


if __name__ == "__main__":
    with Client(os.environ.get("REPLOG_URL", "http://127.0.0.1:8000")) as log:
        match sys.argv[1:]:
            case [] | ["mail"]:
                with suppress(KeyboardInterrupt):
                    mail(log)
            case ["restock", product, count]:
                log.append(f"{int(count):+}", topic=product, w="majority")
            case [order, "placed", product]:
                place(log, order, product)
                print(f"{order} is placed")
            case [order, event]:
                record(log, order, event)
                print(f"{order} is {event}")
            case _:
                raise SystemExit(__doc__)
