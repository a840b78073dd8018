"""Writes and follows with each kind of client, before and after the test kills the master."""

import asyncio
import sys

from replog import AsyncClient, AsyncProducer, Client, Producer


async def main():
    assert isinstance(asyncio.get_running_loop(), asyncio.ProactorEventLoop)
    with Client.from_env() as client, Client.from_env() as other, Producer(other) as producer:
        async with (
            AsyncClient.from_env() as async_client,
            AsyncClient.from_env() as async_other,
            AsyncProducer(async_other) as async_producer,
        ):
            entries = client.follow(from_=1)
            async_entries = async_client.follow(from_=1)
            for phase in map(str.strip, sys.stdin):
                messages = [f"{phase} {number}" for number in range(4)]
                client.append(messages[0])
                await async_client.append(messages[1])
                producer.append(messages[2])
                producer.flush()
                await async_producer.append(messages[3])
                await async_producer.flush()
                assert [next(entries).message for _ in messages] == messages
                assert [(await anext(async_entries)).message for _ in messages] == messages
                sys.stdout.write("done\n")
                sys.stdout.flush()
            entries.close()
            await async_entries.aclose()


if __name__ == "__main__":
    asyncio.run(main())
