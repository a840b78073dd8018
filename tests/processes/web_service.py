"""A web service that uses both clients, with the garbage collector off. Run it with uvicorn."""

import asyncio
import gc
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse

from replog import AsyncClient, Client
from replog.client.network import connections

gc.disable()
connections.UNUSED_STREAM_CHECK_S = 0.2
app, client, blocking_client = FastAPI(), AsyncClient.from_env(), Client.from_env()


@app.get("/sockets")
async def count_sockets() -> int:
    count = 0
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):
            count += stat.S_ISSOCK(os.fstat(int(name)).st_mode)
    return count


@app.get("/burst")
async def burst() -> None:
    await asyncio.gather(*(client.append("x") for _ in range(60)))


@app.get("/burst-of-threads")
def burst_of_threads() -> None:
    with ThreadPoolExecutor(30) as threads:
        list(threads.map(lambda _: blocking_client.append("x"), range(60)))


@app.get("/events")
async def events(request: Request) -> StreamingResponse:
    async def lines():
        entries = client.follow(1, **request.query_params)
        async for entry in entries:
            yield f"{entry.id}\n"

    return StreamingResponse(lines())


@app.get("/events-of-own-client")
async def events_of_own_client(request: Request) -> StreamingResponse:
    async def lines():
        async with AsyncClient.from_env() as own:
            await asyncio.gather(*(own.get(1) for _ in range(4)))
            async for entry in own.follow(1, **request.query_params):
                yield f"{entry.id}\n"

    return StreamingResponse(lines())
