"""Appends that are sent without waiting for the response, so that they can be abandoned."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from select import select

from reliability.recording import Post, Recording, Response, record_response
from replog.tools.history.records import AppendRecord

_numbers = count(1_000)
"""A source of unique client numbers, because one client may have only one open request."""


class PendingAppend:
    """An append in flight on its own connection. `wait` or `disconnect` records its outcome.

    By default it goes to the last known master.
    """

    def __init__(
        self,
        recording: Recording,
        messages: Sequence[str],
        *,
        w: int,
        key: str | None = None,
        node: str | None = None,
        timeout_s: float = 60.0,
    ) -> None:
        self._recording = recording
        self._line = AppendRecord(
            next(_numbers), recording.now(), "unknown", list(messages), w, key=key
        )
        self._node = node or recording.master
        self._connection = recording.credentials.connection(self._node, timeout_s=timeout_s)
        if self._connect():
            post = Post.of(messages, w=w, key=key)
            headers = {**post.headers, **recording.credentials.headers}
            with suppress(OSError):  # the outcome then stays "unknown"
                self._connection.request("POST", post.path, post.body, headers)

    def _connect(self) -> bool:
        """Open the connection, and return whether that succeeded."""
        try:
            self._connection.connect()
            if isinstance(self._connection.sock, ssl.SSLSocket):
                # This reads the session tickets, which `is_answered` would take for a response.
                self._connection.request("GET", "/livez")
                self._connection.getresponse().read()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, TimeoutError):
                self._recording.count("response timeouts")
            self._connection.close()
        return self.was_connected

    @property
    def was_connected(self) -> bool:
        return self._connection.sock is not None

    @property
    def is_answered(self) -> bool:
        """Whether a response has arrived or the connection has ended."""
        return not self.was_connected or bool(select([self._connection.sock], [], [], 0)[0])

    def wait(self) -> AppendRecord:
        """Wait for the response, and return the history record of the append."""
        if not self.was_connected:
            return self.disconnect()
        try:
            response = self._connection.getresponse()
            data = response.read()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, TimeoutError):
                self._recording.count("response timeouts")
            return self.disconnect()
        headers = {name.lower(): value for name, value in response.getheaders()}
        record_response(
            self._recording, self._node, self._line, Response(response.status, data, headers)
        )
        self._recording.count(f"responses with status {response.status}")
        return self.disconnect()

    def disconnect(self) -> AppendRecord:
        """Close the connection, and return the history record of the append."""
        self.close()
        if self._line.returned is None:
            self._line.given_up = self._recording.now()
        self._recording.write(self._line)
        return self._line

    def close(self) -> None:
        """Close the connection at the end of a run, without recording anything."""
        self._connection.close()
