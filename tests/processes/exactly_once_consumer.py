"""Usage: `exactly_once_consumer.py DRIVER DATABASE_URL`. Records each entry in the table `work`.

The consumer has the name of its driver. If the variable DIE_AT names a message, the process is
killed after that entry's work, and before its commit. The message POISON always fails.
BATCH_SIZE sets `batch_size`.
"""

import asyncio
import logging
import os
import signal
import sqlite3
import sys
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from urllib.parse import urlsplit

from replog import AsyncClient, Client

BATCH_SIZE = int(os.environ.get("BATCH_SIZE", "1"))


def connect_mysql(url, **options):
    import pymysql

    parts = urlsplit(url)
    return pymysql.connect(
        host=parts.hostname,
        port=parts.port,
        user=parts.username,
        password=parts.password,
        database=parts.path[1:],
        ssl_disabled=True,
        **options,
    )


def to_sqlalchemy_url(url):
    return url.replace("mysql:", "mysql+pymysql:").replace("postgresql:", "postgresql+psycopg:")


def set_up_django(url, *aliases):
    import django
    import pymysql
    from django.conf import settings

    pymysql.install_as_MySQLdb()
    parts = urlsplit(url)
    database = {
        "ENGINE": f"django.db.backends.{parts.scheme.replace('sqlite', 'sqlite3')}",
        "NAME": parts.path[1:],
        "HOST": parts.hostname,
        "PORT": parts.port,
        "USER": parts.username,
        "PASSWORD": parts.password,
    }
    settings.configure(DATABASES={alias: dict(database) for alias in ("default", *aliases)})
    django.setup()


def execute(db, statement):
    db.cursor().execute(statement)


def open_driver(driver, url):
    """Return `transaction`, and a function that runs a statement on what it yields."""
    match driver:
        case "sqlite3":
            connection = sqlite3.connect(urlsplit(url).path[1:])
            return lambda: connection, execute
        case "psycopg-pool":
            from psycopg.rows import dict_row
            from psycopg_pool import ConnectionPool

            pool = ConnectionPool(url, min_size=1, kwargs={"row_factory": dict_row}, open=True)
            pool.wait()
            return partial(pool.connection, timeout=1), execute  # It would wait 30 s in an outage.
        case "pymysql":

            @contextmanager
            def transaction():
                with connect_mysql(url) as db:
                    db.begin()
                    yield db
                    db.commit()

            return transaction, execute
        case "django":
            set_up_django(url)
            from django import db

            return db.transaction.atomic, lambda _, statement: execute(db.connection, statement)
        case "engine" | "session":
            from sqlalchemy import create_engine, orm, text

            engine = create_engine(to_sqlalchemy_url(url))
            begin = engine.begin if driver == "engine" else orm.sessionmaker(engine).begin
            return begin, lambda db, statement: db.execute(text(statement))
    raise ValueError(driver)


async def open_async_driver(driver, url):
    match driver:
        case "async-psycopg":
            from psycopg import AsyncConnection

            return lambda: AsyncConnection.connect(url), AsyncConnection.execute
        case "asyncpg":
            import asyncpg

            pool = await asyncpg.create_pool(url, min_size=1)

            @asynccontextmanager
            async def transaction():
                async with pool.acquire() as db, db.transaction():
                    yield db

            return transaction, lambda db, statement: db.execute(statement)
        case "async-session":
            from sqlalchemy import text
            from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

            sessions = async_sessionmaker(create_async_engine(to_sqlalchemy_url(url)))
            return sessions.begin, lambda db, statement: db.execute(text(statement))
    raise ValueError(driver)


def insertion(driver, entry):
    return f"INSERT INTO work (consumer, message) VALUES ('{driver}', '{entry.message}')"


def fail_if_asked(entry):
    if entry.message == os.environ.get("DIE_AT"):
        os.kill(os.getpid(), signal.SIGKILL)
    if entry.message == os.environ.get("POISON"):
        raise ValueError("poison")


def consume(driver, url):
    transaction, run = open_driver(driver, url)

    def handle(entry, db):
        run(db, insertion(driver, entry))
        fail_if_asked(entry)

    Client.from_env().consume_exactly_once(
        driver, handle, transaction=transaction, batch_size=BATCH_SIZE
    )


async def consume_async(driver, url):
    transaction, run = await open_async_driver(driver, url)

    async def handle(entry, db):
        await run(db, insertion(driver, entry))
        fail_if_asked(entry)

    await AsyncClient.from_env().consume_exactly_once(
        driver, handle, transaction=transaction, batch_size=BATCH_SIZE
    )


if __name__ == "__main__":
    logging.basicConfig()
    if sys.argv[1].startswith("async"):
        asyncio.run(consume_async(*sys.argv[1:]))
    else:
        consume(*sys.argv[1:])
