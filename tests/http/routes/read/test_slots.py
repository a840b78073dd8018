"""How token names share the limit on streams and long polls."""

import asyncio

import pytest

from replog.credentials.tokens import TokenIdentity, parse_roles
from replog.http.problems import HttpError
from replog.http.routes.read.slots import SubscriberSlots


async def survivors(names, limit=20):
    """Subscribe once for each letter, and return the positions of those that keep their slot.

    A capital letter is a token without a prefix.
    """
    slots, done = SubscriberSlots(limit), asyncio.Event()

    async def subscribe(name):
        rights = parse_roles("read" if name.isupper() else f"read:{name}/")
        try:
            async with slots.occupy(TokenIdentity(name, rights)):
                assert slots.count <= limit
                await done.wait()
        except HttpError as error:
            return error.problem.kind.name
        return "kept"

    tasks = [asyncio.create_task(subscribe(name)) for name in names]
    await asyncio.sleep(0)
    done.set()
    outcomes = await asyncio.gather(*tasks)
    assert set(outcomes) <= {"kept", "overloaded"}
    assert slots.count == slots.held.total() == 0
    return [position for position, outcome in enumerate(outcomes) if outcome == "kept"]


async def test_newcomer_takes_the_oldest_slot_of_the_name_that_holds_most():
    assert await survivors("baaaca", limit=4) == [0, 2, 3, 4]


@pytest.mark.parametrize(
    ("names", "kept"),
    [
        ("a" * 30, "a" * 20),
        ("a" * 30 + "b" * 30 + "cD", "a" * 9 + "b" * 9 + "cD"),
        ("A" * 15 + "b" * 30 + "AA", "A" * 17 + "b" * 3),
        ("bb" + "A" * 30, "A" * 18 + "bb"),
    ],
    ids=["one name may use all", "two leaks", "busy operator", "operator's leak"],
)
async def test_leak_takes_no_slot_from_the_others(names, kept):
    assert sorted(names[position] for position in await survivors(names)) == sorted(kept)
