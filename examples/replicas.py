"""Replicas that share one consumer's work, in order per topic. Set REPLOG_URL, and run several:

    .venv/bin/python examples/replicas.py

Each partition is a consumer, such as `mailer:3of8`, that ignores the other topics. The replicas
count each other through a consumer that does nothing. Safety depends only on the leases.
"""

import logging
import secrets
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from hashlib import sha256
from threading import Event

from replog import Client, ClientError, Entry, RequestError, UnavailableError, UnreachableError

NAME, COUNT = "mailer", 8
PARTITIONS = [f"{NAME}:{number}of{COUNT}" for number in range(COUNT)]
ME = f"{NAME}:replica.{secrets.token_hex(4)}"


def consume(client: Client, name: str, stop: Event) -> None:
    def handle(entry: Entry) -> None:
        key = sha256((entry.topic or str(entry.id)).encode())  # Stored offsets depend on this.
        if PARTITIONS[int.from_bytes(key.digest()) % COUNT] == name:
            logging.getLogger(NAME).info("handled %d %s", entry.id, entry.topic)  # Your work.

    try:  # With a limit on `tries`, later entries would overtake a failed one.
        client.consume(name, handle, if_new="now" if name == ME else "start", tries=None, stop=stop)
    except RequestError as error:  # The others delete `ME` if this process was paused.
        if (name, error.problem.name) != (ME, "unknown-consumer"):
            raise


def own_share(client: Client) -> set[str]:
    """Return the consumers that this replica should run, and delete the dead replicas."""
    replicas = []
    for other in client.consumers():  # They are sorted, so all replicas get the same list.
        is_replica = other.name.startswith(f"{NAME}:replica.")
        if is_replica and other.holder and not other.is_silent:
            replicas.append(other.name)
        elif is_replica:
            with suppress(RequestError):  # Another replica was faster.
                client.delete_consumer(other.name)
        elif other.name.startswith(f"{NAME}:") and other.name not in PARTITIONS:
            raise SystemExit(f"{other.name} belongs to another number of partitions")
    return {ME, *(PARTITIONS[replicas.index(ME) :: len(replicas)] if ME in replicas else ())}


def run_replica(client: Client, stop: Event) -> None:
    running: dict[str, tuple[Future[None], Event]] = {}
    threads, share = ThreadPoolExecutor(COUNT + 1), set[str]()
    while not stop.is_set():
        with suppress(UnavailableError, UnreachableError):  # Keep the share during an outage.
            share = own_share(client)
        for name, (future, ending) in [*running.items()]:
            if name not in share:
                ending.set()
            if future.done():
                del running[name]
                future.result()  # After an error, closing the client ends the other threads.
        for name in share - running.keys():
            running[name] = threads.submit(consume, client, name, ending := Event()), ending
        time.sleep(1)
    for _, ending in running.values():
        ending.set()
    threads.shutdown()
    with suppress(ClientError):
        client.delete_consumer(ME)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    stopping = Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with suppress(KeyboardInterrupt), Client.from_env() as log:
        run_replica(log, stopping)
