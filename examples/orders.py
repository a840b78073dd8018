"""Event sourcing: a shop that never oversells, and never both ships and cancels an order.

    .venv/bin/python examples/orders.py restock stock-9 5
    .venv/bin/python examples/orders.py order-17 placed stock-9
    .venv/bin/python examples/orders.py order-17 paid
    .venv/bin/python examples/orders.py mail

REPLOG_URL lists the nodes, separated by commas. The default is http://127.0.0.1:8000.

Each order is a topic of events, and each product is a topic of changes to its stock. A command
reads the topics that it depends on, decides, and appends only if none of them has changed meanwhile
(`expect`). Otherwise it reads and decides again. Any number of commands may run at once.

The shop needs each topic's whole history, so keep retention off. Once the log has been trimmed, it
continues only the orders whose first event is still there, and places no new ones.
"""

import os
import sys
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


def record(client: Client, order: str, event: str, product: str | None = None) -> None:
    """Append an event, and reserve one item of `product` with it: both are stored, or neither."""
    while True:
        state, last_id = "new", 0
        for entry in client.read(topic=order, level="master"):  # Invalid events are ignored.
            state, last_id = entry.message if entry.message in NEXT[state] else state, entry.id
        changes = [] if product is None else list(client.read(topic=product, level="master"))
        # After a trim, even one during these reads, a shipped order can look new.
        if state == "new" and {node.first_id for node in client.status().nodes} != {1}:
            raise SystemExit(f"the history of {order} may be incomplete: the log has been trimmed")
        if event not in NEXT[state]:
            raise SystemExit(f"{order} is {state}, and cannot be {event}")
        new, expect = {order: event}, {order: last_id}
        if product is not None:
            if sum(int(change.message) for change in changes) < 1:
                raise SystemExit(f"{product} is sold out")
            new[product], expect[product] = "-1", changes[-1].id
        with suppress(PreconditionFailedError):  # Another writer came first: decide again.
            client.append_many(new.values(), topics=new.keys(), expect=expect, w="majority")
            print(f"{order} is {event}")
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
                record(log, order, "placed", product)
            case [order, event]:
                record(log, order, event)
            case _:
                raise SystemExit(__doc__)
