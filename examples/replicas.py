"""Replicas that share one consumer's work, in order per key. Run several:

    .venv/bin/python examples/replicas.py

REPLOG_URL must list every node. In your copy, set NAME and COUNT, choose the key in `ordering_key`,
and put your work into `handle`.

Each key belongs to one partition. A partition is a consumer, such as `mailer:3of8`, that reads all
entries and ignores the other keys. Each replica also runs a presence consumer, which does nothing,
so that the replicas can count each other and divide the partitions. They may briefly disagree on
their shares. That is safe, because only one of them can hold a partition's lease.

When a replica starts or stops, the partitions that move pause for a few seconds. When one is
killed, they pause for about 12 seconds, and each may repeat up to 1,000 entries.

To make retention wait, name every partition in `keep_for`, but not the presence consumers
`mailer:replica.…`.

COUNT limits the number of busy replicas. To change it or the key, stop the replicas, create the new
partitions after the lowest old offset with `replog consumers set`, update `keep_for`, and delete
the old partitions. Some entries then repeat.

A replica exits with an error if the log is restored. Start it again then.
"""

import logging
import secrets
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from threading import Event

from replog import Client, ClientError, Entry, RequestError, UnavailableError, UnreachableError

NAME = "mailer"
COUNT = 8

PARTITIONS = [f"{NAME}:{number}of{COUNT}" for number in range(COUNT)]
PRESENCE_PREFIX = f"{NAME}:replica."
OWN_PRESENCE = PRESENCE_PREFIX + secrets.token_hex(4)
REBALANCE_INTERVAL_S = 1

logger = logging.getLogger(NAME)


def ordering_key(entry: Entry) -> str:
    """Choose what must stay in order. Entries with different keys can overtake each other.

    The topic is right only if all related entries share it. If an order and its payment have the
    topics `order-17` and `payment-17`, return what they have in common, such as "17". Every entry
    needs a key, and the stored offsets depend on this rule, so choose it before the first start.
    """
    return entry.topic or str(entry.id)


def handle(entry: Entry) -> None:
    """Do your work here. Several threads call this, and it is retried if it raises an exception.

    The work must be safe to repeat. If a replica is killed or paused, another one handles its
    latest entries again, and the paused one still finishes its current call when it resumes.
    """
    logger.info("handled %d %s", entry.id, entry.topic)


def partition_of(entry: Entry) -> str:
    """Return the entry's partition. The stored offsets depend on this rule, so do not change it."""
    digest = sha256(ordering_key(entry).encode()).digest()
    return PARTITIONS[int.from_bytes(digest) % COUNT]


def consume_partition(client: Client, name: str, stop: Event) -> None:
    def handle_if_in_partition(entry: Entry) -> None:
        if partition_of(entry) == name:
            handle(entry)

    # Give no `tries`, or later entries would overtake a failed one.
    client.consume(name, handle_if_in_partition, stop=stop)


def announce_presence(client: Client, stop: Event) -> None:
    """Hold the lease that tells the other replicas that this one is alive."""
    try:
        client.consume(OWN_PRESENCE, lambda _: None, if_new="now", stop=stop)
    except RequestError as error:
        # The others delete the consumer if this process is paused. `run_replica` starts it again.
        if error.problem.name != "unknown-consumer":
            raise


def find_live_replicas(client: Client) -> list[str]:
    """Return the presence consumers of the live replicas in order, and delete those of the dead."""
    replicas = []
    for consumer in client.consumers():
        if consumer.name.startswith(PRESENCE_PREFIX):
            if consumer.holder and not consumer.is_silent:
                replicas.append(consumer.name)
            else:
                with suppress(RequestError):  # Another replica may have deleted it first.
                    client.delete_consumer(consumer.name)
        elif consumer.name.startswith(f"{NAME}:") and consumer.name not in PARTITIONS:
            raise SystemExit(f"{consumer.name} belongs to another number of partitions")
    return sorted(replicas)


def own_share(replicas: list[str]) -> set[str]:
    """Return the consumers that this replica should run. Of n replicas, each takes every nth."""
    share = {OWN_PRESENCE}
    if OWN_PRESENCE in replicas:
        position = replicas.index(OWN_PRESENCE)
        share.update(PARTITIONS[position :: len(replicas)])
    return share


@dataclass(frozen=True)
class RunningConsumer:
    future: Future[None]
    stop: Event


def start_consumer(threads: ThreadPoolExecutor, client: Client, name: str) -> RunningConsumer:
    stop = Event()
    if name == OWN_PRESENCE:
        future = threads.submit(announce_presence, client, stop)
    else:
        future = threads.submit(consume_partition, client, name, stop)
    return RunningConsumer(future, stop)


def run_replica(client: Client, stop: Event) -> None:
    """Run this replica's share until `stop` is set.

    If a consumer fails, this raises its error. Close the client then, which ends the other threads.
    """
    threads = ThreadPoolExecutor(COUNT + 1)
    running: dict[str, RunningConsumer] = {}
    share: set[str] = set()

    while not stop.is_set():
        with suppress(UnavailableError, UnreachableError):  # Keep the share during an outage.
            share = own_share(find_live_replicas(client))
        for name, consumer in list(running.items()):
            if name not in share:
                consumer.stop.set()
            if consumer.future.done():
                del running[name]
                consumer.future.result()
        for name in share - running.keys():
            running[name] = start_consumer(threads, client, name)
        time.sleep(REBALANCE_INTERVAL_S)

    for consumer in running.values():
        consumer.stop.set()
    threads.shutdown()
    with suppress(ClientError):  # If this fails, another replica deletes it.
        client.delete_consumer(OWN_PRESENCE)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    stop = Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with suppress(KeyboardInterrupt), Client.from_env() as client:
        run_replica(client, stop)


if __name__ == "__main__":
    main()
