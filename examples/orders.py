"""Event sourcing: a shop that never oversells, and never both ships and cancels an order.

    .venv/bin/python examples/orders.py restock stock-9 5
    .venv/bin/python examples/orders.py order-17 placed stock-9
    .venv/bin/python examples/orders.py order-17 paid
    .venv/bin/python examples/orders.py new stock-9
    .venv/bin/python examples/orders.py stocktake stock-9 3
    .venv/bin/python examples/orders.py mail

REPLOG_URL lists every node, separated by commas. The default is the cluster of `make up`.

Each order is a topic of events, and each product is a topic of changes to its stock. A command
reads the topics that it depends on, decides, and appends only if none of them has changed meanwhile
(`expect`). Otherwise it reads and decides again. Any number of commands may run at once.

A command that is killed has stored everything or nothing. You can safely repeat one that names its
order. `new`, `restock` and `stocktake` take effect each time, so read the log before you repeat
them, or give each command an id, as examples/wallets does. Stop all commands before a restore.

After a trim, an order that has lost its first event is refused, so place orders with `new`, which
picks an unused name. Stock is undercounted, never overcounted, until `stocktake` stores a snapshot.
"""

import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from uuid import uuid4

from replog import Client, Entry, PreconditionFailedError, TrimmedError

LOCAL_URLS = "http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002"

VALID_EVENTS = {
    "new": {"placed"},
    "placed": {"paid", "cancelled"},
    "paid": {"shipped", "cancelled"},
}
"""Your rules go here. An event is named after the state that it leads to."""


@dataclass
class Order:
    state: str = "new"
    last_id: int = 0

    def allows(self, event: str) -> bool:
        return event in VALID_EVENTS.get(self.state, ())


@dataclass
class Stock:
    count: int = 0
    last_id: int = 0


def load_order(client: Client, topic: str) -> Order:
    """Replay an order's events, and ignore the invalid ones."""
    order = Order()
    for entry in client.read(topic=topic):
        if order.allows(entry.message):
            order.state = entry.message
        order.last_id = entry.id
    return order


def load_stock(client: Client, product: str) -> Stock:
    """Replay a product's changes, such as +5 and -1, and its snapshots, such as =3."""
    stock = Stock()
    for entry in client.read(topic=product):
        if entry.message.startswith("="):
            stock.count = int(entry.message.removeprefix("="))
        else:
            stock.count += int(entry.message)
        stock.last_id = entry.id
    return stock


def require_whole_history(client: Client, topic: str) -> None:
    """Exit if the log was trimmed, because an old order may then look new."""
    try:
        list(client.read(topic=topic, after=0))
    except TrimmedError:
        sys.exit(f"the log has been trimmed, so {topic} may have earlier events")


def record(client: Client, name: str | None, event: str, product: str | None = None) -> None:
    """Append an event, and reserve one item of `product` with it: both are stored, or neither.

    Without a `name`, the order gets one that has never been used.
    """
    topic = name or f"order-{uuid4()}"
    if topic.endswith("*") or (product or "").endswith("*"):
        sys.exit("a name must not end in *, because that would read many topics")
    while True:
        order = load_order(client, topic)
        if name and order.state == "new":
            require_whole_history(client, topic)
        if not order.allows(event):
            sys.exit(f"{topic} is {order.state}, and cannot be {event}")
        messages = {topic: event}
        expect = {topic: order.last_id}

        if product is not None:
            stock = load_stock(client, product)
            if stock.count < 1:
                sys.exit(f"{product} is sold out")
            messages[product] = "-1"
            expect[product] = stock.last_id

        try:
            client.append_many(
                messages.values(), topics=messages.keys(), expect=expect, w="majority"
            )
        except PreconditionFailedError:
            continue  # Another writer came first, so decide again.
        print(f"{topic} is {event}")
        return


def send_mail(entry: Entry) -> None:
    """React to an event here. If the mailer is killed, its latest events are delivered again."""
    print(f"{entry.id}: {entry.topic} is {entry.message}", flush=True)


def main() -> None:
    with Client(os.environ.get("REPLOG_URL", LOCAL_URLS)) as client:
        match sys.argv[1:]:
            case [] | ["mail"]:
                # The cluster stores the offset, so a restart resumes. A second mailer waits.
                print("a mail for each event; Ctrl-C stops it", flush=True)
                with suppress(KeyboardInterrupt):
                    client.consume("mailer", send_mail, topic="order-*")
            case ["restock", product, count]:
                client.append(f"{int(count):+}", topic=product, w="majority")
            case ["stocktake", product, count]:
                # This assumes that nobody has ordered the product since you counted it.
                client.append(f"={int(count)}", topic=product, w="majority")
            case ["new", product]:
                record(client, None, "placed", product)
            case [name, "placed", product]:
                record(client, name, "placed", product)
            case [name, event]:
                record(client, name, event)
            case _:
                sys.exit(__doc__)


if __name__ == "__main__":
    main()
