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
"""The events that are valid in each state. An event is named after the state that it leads to."""


def state_after(events: Iterable[Entry]) -> tuple[str, int]:
    """Return the order's state and last id after `events`. Invalid events are ignored."""
    state, last_id = "new", 0
    for entry in events:
        state = entry.message if entry.message in NEXT[state] else state
        last_id = entry.id
    return state, last_id


def record(client: Client, order: str, event: str) -> None:
    """Append an event to an order, or raise SystemExit if its state does not allow the event."""
    min_id = None
    while True:
        state, last_id = state_after(client.read(topic=order, min_id=min_id))
        if event not in NEXT[state]:
            raise SystemExit(f"{order} is {state}, and cannot be {event}")
        try:
            client.append(event, topic=order, expect=last_id, w="majority")
        except PreconditionFailedError as error:
            min_id = error.last_id  # another writer came first: decide again
        else:
            return


def place(client: Client, order: str, product: str) -> None:
    """Reserve one item and place the order in one atomic step: both are stored, or neither."""
    min_id = None
    while True:
        state, order_id = state_after(client.read(topic=order, min_id=min_id))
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
            min_id = error.last_id
        else:
            return


def mail(client: Client) -> None:
    """Notify customers of each event. The cluster stores the offset, so a restart resumes."""

    def send(entry: Entry) -> None:
        print(f"{entry.id}: {entry.topic} is {entry.message}", flush=True)

    print("a mail for each event; Ctrl-C stops it", flush=True)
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
