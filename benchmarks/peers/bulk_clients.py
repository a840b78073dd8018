"""Bulk appends and replays through each system's usual Python client.

`python -m benchmarks.peers.bulk_clients METHOD PORT ENTRIES` times one method and prints JSON. Each
measurement needs a new process, or a client would inherit the heap of the previous one. A method
imports its library and connects before the clock starts.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from benchmarks.events import events
from benchmarks.peers import HOST

BATCH_ENTRIES = 1000
"""This is about 1 MB, and JetStream's limit for an atomic batch."""
_TIMEOUT_S = 200


class Work(Enum):
    """An append takes messages and returns how many were stored. A replay does the reverse."""

    APPEND = "Bulk append"
    REPLAY = "Replay"


def make_messages(count: int) -> list[str]:
    """Return distinct messages. A longer list starts with every shorter one."""
    return [event.decode() for event in islice(events(), count)]


def _slices(items, size):
    return (items[start : start + size] for start in range(0, len(items), size))


# --- replog -------------------------------------------------------------------------------------


@contextmanager
def _replog(port):
    from replog import Client

    with Client(f"http://{HOST}:{port}", token="") as client:
        client.status()
        yield client


def _replog_producer(client, messages):
    from replog import Producer

    with Producer(client, w="majority") as producer:
        first = last = producer.append(messages[0])
        for message in messages[1:]:
            last = producer.append(message)
    return last.result().id - first.result().id + 1


def _replog_append_many(client, messages):
    results = [client.append_many(one, w="majority") for one in _slices(messages, BATCH_ENTRIES)]
    return results[-1].last - results[0].first + 1


def _replog_read(client, count):
    return [entry.message for entry in client.read(limit=count, details=False)]


# --- NATS JetStream -----------------------------------------------------------------------------


@contextmanager
def _nats(port):
    import nats

    with asyncio.Runner() as runner:
        client = runner.run(nats.connect(f"nats://{HOST}:{port}"))
        yield runner, client
        runner.run(client.close())


def _on_event_loop(work):
    def run(connection, argument):
        runner, client = connection
        # Unlike `runner.run`, this never formats the task with its large result.
        return runner.get_loop().run_until_complete(work(client, argument))

    return run


@_on_event_loop
async def _jetstream_publish_async(client, messages):
    stream = client.jetstream(timeout=_TIMEOUT_S)
    futures = [await stream.publish_async("log", message.encode()) for message in messages]
    await stream.publish_async_completed()
    return len({future.result().seq for future in futures})


@_on_event_loop
async def _jetstream_atomic_batches(client, messages):
    stored = 0
    for batch in _slices(messages, BATCH_ENTRIES):
        batch_id = uuid.uuid4().hex
        for number, message in enumerate(batch, 1):
            headers = {"Nats-Batch-Id": batch_id, "Nats-Batch-Sequence": str(number)}
            if number < len(batch):
                await client.publish("log", message.encode(), headers=headers)
            else:
                headers["Nats-Batch-Commit"] = "1"
                reply = await client.request("log", message.encode(), _TIMEOUT_S, headers=headers)
                stored += json.loads(reply.data)["count"]
    return stored


@_on_event_loop
async def _jetstream_ordered_consumer(client, count):
    found, has_all = [], asyncio.Event()

    async def receive(message):
        found.append(message.data.decode())
        if len(found) == count:
            has_all.set()

    await client.jetstream().subscribe("log", stream="log", cb=receive, ordered_consumer=True)
    async with asyncio.timeout(_TIMEOUT_S):
        await has_all.wait()
    return found[:count]


# --- Valkey -------------------------------------------------------------------------------------


@contextmanager
def _valkey(port):
    import hiredis  # noqa: F401 - without it, `redis` would silently use its slow parser
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    with redis.Redis(
        HOST,
        port,
        decode_responses=True,
        socket_timeout=_TIMEOUT_S,
        retry=Retry(NoBackoff(), 0),  # A repeated pipeline would store its entries twice.
        max_connections=1,  # WAITAOF covers only the writes of its own connection.
    ) as client:
        client.ping()
        yield client


def _valkey_pipeline(client, messages):
    stored = 0
    for batch in _slices(messages, BATCH_ENTRIES):
        pipeline = client.pipeline(transaction=False)
        for message in batch:
            pipeline.xadd("log", {"m": message})
        pipeline.wait(1, 0)  # without it, WAITAOF can take a second
        *ids, _ = pipeline.execute()
        # WAIT must end the pipeline. If Valkey 9.1 has read only a part of the next command when
        # WAIT blocks, it leaves that command unanswered.
        local, replicas = client.waitaof(1, 1, 0)
        stored += len(ids) if local and replicas else 0
    return stored


def _valkey_xrange(client, count):
    found, start = [], "-"
    while len(found) < count:
        page = client.xrange("log", start, "+", min(BATCH_ENTRIES, count - len(found)))
        found += [fields["m"] for _, fields in page]
        start = f"({page[-1][0]}"
    return found


# --- PostgreSQL ---------------------------------------------------------------------------------


def _postgres(port):
    import psycopg

    return psycopg.connect(host=HOST, port=port, user="bench", dbname="postgres", autocommit=True)


def _postgres_copy(connection, messages):
    cursor, stored = connection.cursor(), 0
    for batch in _slices(messages, BATCH_ENTRIES):
        with cursor.copy("COPY log (message) FROM STDIN") as copy:
            for message in batch:
                copy.write_row((message,))
        stored += cursor.rowcount
    return stored


def _postgres_select(connection, count):
    cursor, found, last_id = connection.cursor(binary=True), [], 0
    query = "SELECT id, message FROM log WHERE id > %s ORDER BY id LIMIT %s"
    while len(found) < count:
        rows = cursor.execute(query, (last_id, min(BATCH_ENTRIES, count - len(found)))).fetchall()
        found += [message for _, message in rows]
        last_id = rows[-1][0]
    return found


# --- the methods --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Method:
    """One way to append or replay in bulk.

    Attributes:
        connect: Returns a context manager for the connection to a port.
        share: The part of `--entries` that one round uses, so that slow methods finish too.
    """

    title: str
    work: Work
    connect: Callable
    run: Callable
    share: float = 1.0


METHODS = {
    "replog-producer": Method("`Producer`", Work.APPEND, _replog, _replog_producer, 0.4),
    "replog-append-many": Method("`append_many`", Work.APPEND, _replog, _replog_append_many, 0.4),
    "replog-read": Method("`read`", Work.REPLAY, _replog, _replog_read),
    "jetstream-async": Method("async publish", Work.APPEND, _nats, _jetstream_publish_async, 0.1),
    "jetstream-batches": Method("batches", Work.APPEND, _nats, _jetstream_atomic_batches, 0.2),
    "jetstream-consumer": Method("consumer", Work.REPLAY, _nats, _jetstream_ordered_consumer, 0.4),
    "valkey-pipeline": Method("pipeline", Work.APPEND, _valkey, _valkey_pipeline, 0.4),
    "valkey-xrange": Method("`XRANGE`", Work.REPLAY, _valkey, _valkey_xrange),
    "postgres-copy": Method("`COPY`", Work.APPEND, _postgres, _postgres_copy, 0.4),
    "postgres-select": Method("`SELECT`", Work.REPLAY, _postgres, _postgres_select),
}


@contextmanager
def _print_times() -> Iterator[None]:
    started, cpu_before_s = time.perf_counter(), time.process_time()
    yield
    elapsed_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu_before_s
    print(json.dumps({"elapsed_s": elapsed_s, "cpu_s": cpu_s}))


def main(name: str, port: str, entries: str) -> None:
    method, count = METHODS[name], int(entries)
    messages = make_messages(count)
    argument, expected = (messages, count) if method.work is Work.APPEND else (count, messages)
    with method.connect(int(port)) as connection, _print_times():
        result = method.run(connection, argument)
    if result != expected:
        sys.exit(f"{name} did not store or return exactly the {count} messages")


if __name__ == "__main__":
    main(*sys.argv[1:])
