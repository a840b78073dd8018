"""An HTTP client on a raw socket, for tests that need the exact bytes."""

import json
import socket
from dataclasses import dataclass

from tests.support.waiting import DEADLINE_S


@dataclass(frozen=True)
class Response:
    status: int
    headers: dict[str, str]
    body: bytes

    def problem(self):
        assert self.headers["content-type"] == "application/problem+json", self
        value = json.loads(self.body)
        assert isinstance(value, dict)
        return value


class Connection:
    """One TCP connection to a server on loopback."""

    def __init__(self, port, *, receive_buffer=None):
        self.socket = socket.socket()
        self.sent_bytes = 0
        self._buffer = b""
        try:
            if receive_buffer is not None:
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
            self.socket.settimeout(DEADLINE_S)
            self.socket.connect(("127.0.0.1", port))
        except BaseException:
            self.socket.close()
            raise

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        self.socket.close()

    def send(self, data):
        self.socket.sendall(data)
        self.sent_bytes += len(data)

    def send_repeatedly(self, data):
        """Send `data` up to a thousand times, which is more than the server should accept."""
        for _ in range(1000):
            self.send(data)

    def request(self, method, target, body=None, headers=None):
        self.send(request_bytes(method, target, body, headers))
        return self.read_response(is_head=method == "HEAD")

    def append(self, body, target="/logs"):
        return self.request("POST", target, body, {"Content-Type": "application/json"})

    def read_response(self, *, is_head=False, is_endless=False):
        """Read one complete response, or the first chunk of an endless one.

        Raises:
            EOFError: The connection closed before the response was complete.
        """
        head = self._read_until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        headers = {}
        for line in head[1:]:
            if line:
                name, _, value = line.partition(": ")
                headers[name.lower()] = value
        status = int(head[0].split(" ")[1])
        if is_head or status in (100, 204, 304):
            return Response(status, headers, b"")
        if headers.get("transfer-encoding") == "chunked":
            return Response(
                status, headers, self.read_chunk() if is_endless else self._read_chunked_body()
            )
        return Response(status, headers, self._read_exactly(int(headers["content-length"])))

    def read_to_end(self):
        """Read until the server closes or resets the connection."""
        try:
            while data := self.socket.recv(65536):
                self._buffer += data
        except ConnectionResetError:
            pass
        rest, self._buffer = self._buffer, b""
        return rest

    def is_closed(self):
        """Whether the server has closed the connection and no data is left to read."""
        return self.read_to_end() == b""

    def _read_chunked_body(self):
        body = b""
        while chunk := self.read_chunk():
            body += chunk
        return body

    def read_chunk(self):
        """Return the next chunk; the last one is empty."""
        chunk = self._read_exactly(int(self._read_until(b"\r\n"), 16))
        self._read_exactly(2)
        return chunk

    def _read_until(self, delimiter):
        while delimiter not in self._buffer:
            self._receive_more()
        data, _, self._buffer = self._buffer.partition(delimiter)
        return data + delimiter

    def _read_exactly(self, size):
        while len(self._buffer) < size:
            self._receive_more()
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data

    def _receive_more(self):
        data = self.socket.recv(1 << 20)
        if not data:
            raise EOFError(f"the connection ended; unread: {self._buffer[-200:]!r}")
        self._buffer += data


def request_bytes(method, target, body=None, headers=None):
    lines = [f"{method} {target} HTTP/1.1", "Host: x"]
    lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
    if body is not None:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + (body or b"")
