"""An event-sourced service of wallets. README.md explains it.

    .venv/bin/uvicorn --app-dir examples/wallets wallets:app --port 8080

REPLOG_URL lists every node. WALLETS_DB is the file of the read model, `wallets.db` by default.

Several workers may share that file, and may be killed at any time. The service assumes that the log
is never trimmed. Before you restore the log, stop the service and delete its read model.
"""

# ruff: noqa: S608 - the statements include only a constant

import asyncio
import logging
import os
import random
import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from datetime import UTC, datetime
from typing import Annotated, Literal

from fastapi import FastAPI, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from replog import (
    AsyncClient,
    ClientError,
    Entry,
    OtherLogError,
    PreconditionFailedError,
    TrimmedError,
)

ATTEMPTS_MAX = 10
EVENTS_PER_SNAPSHOT = 100
EVENTS_PER_TRANSACTION = 1000
LOCK_TIMEOUT_S = 20.0
READ_TIMEOUT_S = 5.0
NAME_PATTERN = r"^[a-z0-9-]{1,64}$"  # A name that ends in * would read many topics.

Name = Annotated[str, Path(pattern=NAME_PATTERN)]

# --- events and rules ---------------------------------------------------------------------------


class Opening(BaseModel):
    type: Literal["opening"]
    username: str = Field(pattern=NAME_PATTERN)


class Payment(BaseModel):
    type: Literal["deposit", "withdrawal"]
    cents: int = Field(gt=0, le=10**12)


class Event(BaseModel):
    command_id: str
    at: datetime
    change: Opening | Payment = Field(discriminator="type")

    @property
    def added_cents(self) -> int:
        if isinstance(self.change, Opening):
            return 0
        return self.change.cents if self.change.type == "deposit" else -self.change.cents


class Wallet(BaseModel):
    """The state after the entry `last_id`, which is 0 until the wallet is opened."""

    cents: int = 0
    last_id: int = 0

    def check(self, change: Opening | Payment) -> None:
        if isinstance(change, Opening):
            if self.last_id:
                raise HTTPException(409, "The wallet is already open.")
        elif not self.last_id:
            raise HTTPException(404, "There is no such wallet.")
        elif change.type == "withdrawal" and change.cents > self.cents:
            raise HTTPException(409, "The balance is too low.")


# --- commands -----------------------------------------------------------------------------------


async def load(log: AsyncClient, topic: str) -> Wallet:
    """Return the latest snapshot with the later events applied. Store a new one if it is due."""
    wallet = Wallet()
    replayed = 0
    async for snapshot in log.read(topic=f"snapshot/{topic}", last=1):
        wallet = Wallet.model_validate_json(snapshot.message)
    async for entry in log.read(topic=topic, after=wallet.last_id):
        wallet.cents += Event.model_validate_json(entry.message).added_cents
        wallet.last_id = entry.id
        replayed += 1
    if replayed >= EVENTS_PER_SNAPSHOT:
        await log.append(wallet, topic=f"snapshot/{topic}", w="majority")
    return wallet


async def find(log: AsyncClient, topic: str, **fields: str) -> Entry | None:
    return await anext(log.read(topic=topic, where=fields, after=0), None)


async def execute(log: AsyncClient, topic: str, event: Event) -> int:
    """Store the event unless its command is already stored, and return its id.

    Raises PreconditionFailedError if another writer came first.
    """
    claim = f"username/{event.change.username}" if isinstance(event.change, Opening) else None
    is_taken = claim is not None and await find(log, claim) is not None
    wallet = await load(log, topic)
    # This read comes last. Otherwise a concurrent copy of the command could be stored in between,
    # and the command would be applied again to the state that it has already changed.
    if earlier := await find(log, topic, command_id=event.command_id):
        if Event.model_validate_json(earlier.message).change != event.change:
            raise HTTPException(422, f"Entry {earlier.id} has this command id with other content.")
        return earlier.id
    wallet.check(event.change)
    if is_taken:
        raise HTTPException(409, "The username is taken.")
    messages = {topic: event.model_dump_json()}
    expect = {topic: wallet.last_id}
    if claim is not None:
        messages[claim] = topic
        expect[claim] = 0
    batch = await log.append_many(
        messages.values(), topics=messages.keys(), expect=expect, w="majority"
    )
    return batch.first  # The read model never sees the claim, so a caller must not wait for that.


# --- the read model -----------------------------------------------------------------------------

READ_MODEL = "balances"
"""The name of the read model's table, and of its row in `read_models`. Each copy needs its own."""

SCHEMA = f"""
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL; -- The log supplies whatever a power failure loses.
    CREATE TABLE IF NOT EXISTS {READ_MODEL} (topic TEXT PRIMARY KEY, cents INTEGER);
    CREATE TABLE IF NOT EXISTS read_models (name TEXT PRIMARY KEY, checkpoint TEXT, id INTEGER);
"""
ADD = f"INSERT INTO {READ_MODEL} VALUES (?, ?) ON CONFLICT (topic) DO UPDATE SET cents = cents + ?"
SELECT = f"SELECT cents FROM {READ_MODEL}"
ADVANCE = "UPDATE read_models SET checkpoint = ?, id = ? WHERE name = ?"


class LostEventsError(Exception):
    """The read model has returned to an earlier state, as after a restore or a failover."""


def create_tables(db: sqlite3.Connection) -> None:
    """Apply the schema. SQLite does not wait for another worker's lock when it switches to WAL."""
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        try:
            db.executescript(SCHEMA)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                raise
            time.sleep(0.05)
        else:
            break
    with db:
        row = db.execute("INSERT OR IGNORE INTO read_models VALUES (?, '', 0)", [READ_MODEL])
        if row.rowcount and db.execute(SELECT).fetchone():
            adopt_unnamed_checkpoint(db)


def adopt_unnamed_checkpoint(db: sqlite3.Connection) -> None:
    """Continue a file of replog 1.9.0 or earlier. A new service can omit this."""
    db.execute(ADVANCE, [*db.execute("SELECT checkpoint, id FROM progress").fetchone(), READ_MODEL])
    db.execute("UPDATE progress SET checkpoint = 'moved'")  # An old worker now applies nothing.


def checkpoint(db: sqlite3.Connection) -> str:
    row = db.execute("SELECT checkpoint FROM read_models WHERE name = ?", [READ_MODEL]).fetchone()
    return str(row[0])


def applied_id(db: sqlite3.Connection) -> int:
    return int(db.execute("SELECT id FROM read_models WHERE name = ?", [READ_MODEL]).fetchone()[0])


def store(db: sqlite3.Connection, entries: list[Entry], after: str) -> str:
    """Apply the entries that follow the checkpoint `after`, and save theirs in one transaction.

    Returns the checkpoint that the next entries follow.
    """
    with db:
        db.execute("BEGIN IMMEDIATE")
        stored = checkpoint(db)
        if stored < after:
            raise LostEventsError(f"The checkpoint went back from {after!r} to {stored!r}.")
        new = [entry for entry in entries if entry.checkpoint > stored]  # Workers share the file.
        for entry in new:
            cents = Event.model_validate_json(entry.message).added_cents
            db.execute(ADD, [entry.topic, cents, cents])
        if new:
            last = new[-1]
            db.execute(ADVANCE, [last.checkpoint, last.id, READ_MODEL])
    return entries[-1].checkpoint if entries else after


async def catch_up(log: AsyncClient, db: sqlite3.Connection) -> None:
    after = checkpoint(db)
    page: list[Entry] = []
    async for entry in log.read(topic="wallet/*", after=after):
        page.append(entry)
        if len(page) == EVENTS_PER_TRANSACTION:
            after = store(db, page, after)
            page.clear()
    store(db, page, after)


async def follow(log: AsyncClient, db: sqlite3.Connection) -> None:
    logger = logging.getLogger("wallets")
    while True:
        try:
            after = checkpoint(db)
            async with aclosing(log.follow(topic="wallet/*", after=after)) as entries:
                async for entry in entries:
                    after = store(db, [entry], after)
        except LostEventsError as error:
            logger.warning("%s The lost events are applied again.", error)
        except Exception:
            logger.exception("The read model has stopped.")
            return


# --- HTTP ---------------------------------------------------------------------------------------


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    path = os.environ.get("WALLETS_DB", "wallets.db")
    with closing(sqlite3.connect(path, timeout=LOCK_TIMEOUT_S)) as db:
        create_tables(db)
        async with AsyncClient.from_env() as log:
            await catch_up(log, db)
            app.state.log = log
            app.state.db = db
            async with asyncio.TaskGroup() as tasks:
                app.state.follower = tasks.create_task(follow(log, db))
                yield
                app.state.follower.cancel()


app = FastAPI(lifespan=lifespan)


@app.exception_handler(ClientError)
async def report_log_error(_: Request, error: ClientError) -> JSONResponse:
    logging.getLogger("wallets").error("A command failed: %s", error)
    if isinstance(error, TrimmedError | OtherLogError):
        return JSONResponse({"detail": "The log was trimmed or restored. Tell its operator."}, 500)
    return JSONResponse({"detail": "The outcome is unknown. Retry with the same command id."}, 503)


@app.put("/wallets/{name}/commands/{command_id}")
async def submit(name: Name, command_id: Name, change: Opening | Payment) -> dict[str, int]:
    for attempt in range(ATTEMPTS_MAX):
        event = Event(command_id=command_id, at=datetime.now(UTC), change=change)
        try:
            return {"id": await execute(app.state.log, f"wallet/{name}", event)}
        except PreconditionFailedError:
            await asyncio.sleep(random.uniform(0, 0.02 * attempt))  # noqa: S311 - only jitter
    raise HTTPException(503, "The wallet is busy. Retry with the same command id.")


@app.get("/wallets/{name}")
async def balance(name: Name, min_id: int = 0) -> dict[str, int]:
    """Return the balance. Give a command's `id` as `min_id` to see the effect of that command."""
    if app.state.follower.done():
        raise HTTPException(503, "The read model has stopped.")
    db = app.state.db
    clock = asyncio.get_running_loop().time
    deadline = clock() + READ_TIMEOUT_S
    while applied_id(db) < min_id:
        if clock() > deadline:
            raise HTTPException(503, f"The read model has not reached entry {min_id}.")
        await asyncio.sleep(0.01)
    row = db.execute(f"{SELECT} WHERE topic = ?", [f"wallet/{name}"]).fetchone()
    if row is None:
        raise HTTPException(404, "There is no such wallet.")
    return {"cents": row[0]}
