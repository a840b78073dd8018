"""A minimal HTTP client for nodes on this machine.

It uses plain sockets because `replog up` must start its nodes quickly: `peer_client` imports the
server's modules, and an HTTP library takes 0.1 s to import.
"""

from __future__ import annotations

import asyncio
import json
from typing import Final

HOST: Final = "127.0.0.1"


async def request(
    port: int, method: str, path: str, body: object = None, *, within_s: float = 1.0
) -> tuple[int, object]:
    """Return the status (0 if there is no response in time) and the body (None if not JSON)."""
    try:
        async with asyncio.timeout(within_s):
            response = await _exchange(port, method, path, body)
        head, _, content = response.partition(b"\r\n\r\n")
        status = int(head.split(b" ", 2)[1])
    except OSError, TimeoutError, ValueError, IndexError:
        return 0, None
    try:
        return status, json.loads(content)
    except ValueError:
        return status, None


async def _exchange(port: int, method: str, path: str, body: object) -> bytes:
    reader, writer = await asyncio.open_connection(HOST, port)
    try:
        writer.write(encode_request(method, path, body))
        return await reader.read()
    finally:
        writer.close()


def encode_request(method: str, path: str, body: object) -> bytes:
    """Return an HTTP/1.0 request, so that the node closes the connection after responding."""
    content = b"" if body is None else json.dumps(body).encode()
    fields = f"Host: {HOST}\r\nContent-Type: application/json\r\nContent-Length: {len(content)}\r\n"
    return f"{method} {path} HTTP/1.0\r\n{fields}\r\n".encode() + content
