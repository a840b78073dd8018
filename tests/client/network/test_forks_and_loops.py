"""One client in several processes or event loops: connections are never shared between them."""

import asyncio
import os

import httpx2
import pytest

from replog.client import AsyncClient, AsyncProducer, ClosedError
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import PORT, served
from tests.client.program import run

TWO_LOOPS = """
import asyncio, sys
from replog import AsyncClient
client = AsyncClient(sys.argv[1])
print([asyncio.run(client.append(text)).id for text in ("m1", "m2", "m3")])
asyncio.run(client.close())
"""


def test_async_client_works_across_event_loops_and_stores_once():
    cluster = FakeCluster()
    with served(cluster) as url:
        assert run(TWO_LOOPS, url) == "[1, 2, 3]\n"
    assert cluster.messages == ["m1", "m2", "m3"]


ITERATORS_LEFT_OPEN = """
import asyncio, sys
from replog import AsyncClient
async def main(iterators):
    client = AsyncClient(sys.argv[1])
    for _ in range(5):
        iterators.append(client.read())
        async for entry in iterators[-1]:
            if entry.id == 101:
                break
async def leave():
    async for entry in AsyncClient(sys.argv[1]).read():
        if entry.id == 101:
            break
asyncio.run(main(kept := []))
asyncio.run(leave())
print("ended")
"""


def test_event_loop_ends_silently_while_streamed_reads_are_open():
    with served(FakeCluster(messages=500 * [20_000 * "x"])) as url:
        assert run(ITERATORS_LEFT_OPEN, url) == "ended\n"


FORKED_IN_A_LOOP = """
import asyncio, os, sys
from replog import AsyncClient
client = AsyncClient(sys.argv[1])
async def are_right():
    return [(await client.get(id)).id for id in range(1, 101)] == list(range(1, 101))
async def main():
    await client.get(1)
    children = []
    for _ in range(4):
        child = os.fork()
        if not child:
            asyncio._set_running_loop(None)
            os._exit(asyncio.run(are_right()))
        children.append(child)
    print(await are_right(), [os.waitstatus_to_exitcode(os.waitpid(c, 0)[1]) for c in children])
asyncio.run(main())
"""


@pytest.mark.slow
def test_forked_async_clients_do_not_share_responses():
    with served(FakeCluster(messages=100 * ["x"])) as url:
        assert run(FORKED_IN_A_LOOP, url) == "True [1, 1, 1, 1]\n"


FORKED_IN_A_READ = """
import os, sys
from replog import Client
client = Client(sys.argv[1])
entries = client.read(page=1) if sys.argv[2] == "read" else client.follow(1)
next(entries)
def is_right():
    return [next(entries).id for _ in range(99)] == list(range(2, 101))
child = os.fork()
if not child:
    os._exit(is_right())
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), is_right())
"""


@pytest.mark.parametrize("call", ["read", "follow"])
def test_iteration_continues_in_both_processes_after_a_fork(call):
    cluster = FakeCluster(messages=100 * [3000 * "x"])
    with served(cluster) as url:
        assert run(FORKED_IN_A_READ, url, call) == "1 True\n"
    took_page_2 = [r.headers[PORT] for r in cluster.requests if r.url.params.get("from") == "2"]
    assert len(set(took_page_2)) == len(took_page_2)  # from the child, and from its parent


FORKED_BESIDE_A_PRODUCER = """
import os, sys
from replog import Client, ClosedError, Producer
producer = Producer(Client(sys.argv[1]), linger=60)
producer.append("of the parent")
child = os.fork()
if not child:
    refused = 0
    for call in (lambda: producer.append("of the child"), producer.flush, producer.close):
        try:
            call()
        except ClosedError as error:
            refused += "create a new producer" in str(error)
    os._exit(refused)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
producer.close()
"""


FORKED_BY_C_CODE = """
import ctypes, os, sys
from replog import Client, ClosedError, Producer
sys.setswitchinterval(60)  # Otherwise the child can inherit a request to release the GIL.
producer = Producer(Client(sys.argv[1]), linger=60)
producer.append("of the parent")
child = ctypes.PyDLL(None).fork()
if not child:
    try:
        producer.append("of the child")
    except ClosedError:
        producer.finish()  # An error at exit would skip the child's own producers.
        os._exit(3)
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
producer.close()
"""


def test_busy_producer_refuses_an_append_after_a_fork_that_skips_the_hooks_of_python():
    with served(FakeCluster()) as url:
        assert run(FORKED_BY_C_CODE, url) == "3\n"


def test_producer_refuses_all_calls_in_a_forked_process():
    cluster = FakeCluster()
    with served(cluster) as url:
        assert run(FORKED_BESIDE_A_PRODUCER, url) == "3\n"
    assert cluster.messages == ["of the parent"]


def test_async_producer_refuses_all_calls_in_another_process(monkeypatch):
    async def scenario():
        async with AsyncClient(transport=httpx2.MockTransport(FakeCluster())) as client:
            producer = AsyncProducer(client)
            with monkeypatch.context() as child:
                child.setattr(os, "getpid", lambda: -1)
                child.setattr(producer, "_is_original_process", b"\0")
                for call in (producer.append("x"), producer.flush(), producer.close()):
                    with pytest.raises(ClosedError, match="create a new producer"):
                        await call
            await producer.close()

    asyncio.run(scenario())
