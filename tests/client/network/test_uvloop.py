"""`AsyncClient` on uvloop, which uvicorn uses whenever it is installed."""

import asyncio
import socket
import struct

import pytest
import uvloop

from replog import AsyncClient, UnreachableError


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_node_that_resets_a_new_connection_is_unreachable(scheme):
    """A killed node resets the connections that it has not yet accepted."""

    def reset(connection, loop_iterations):
        if loop_iterations:
            asyncio.get_running_loop().call_soon(reset, connection, loop_iterations - 1)
            return
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()

    async def read(listener):
        loop = asyncio.get_running_loop()
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        async with AsyncClient(url, retry_for=0) as client:
            for delay in range(10):  # Each delay hits another step of connecting.
                loop.add_reader(listener, lambda delay: reset(listener.accept()[0], delay), delay)
                with pytest.raises(UnreachableError):
                    await client.get(1)
                loop.remove_reader(listener)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        uvloop.run(read(listener))
