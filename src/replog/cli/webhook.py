"""Delivery of entries as Standard Webhooks, for `replog consume --post`."""

from __future__ import annotations

import asyncio
import hmac
import json
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import httpcore2
import httpx2

import replog
from replog.cli.single_write import SingleWriteBackend

SECRET_VARIABLE: Final = "REPLOG_WEBHOOK_SECRET"  # noqa: S105 - the name of a variable
TIMEOUT_S: Final = 15.0
IDLE_CONNECTION_TIMEOUT_S: Final = 5.0


class DeliveryError(Exception):
    """The receiver did not respond with a 2xx in time. The error message omits the URL."""


def parse_secrets(text: str | None) -> list[bytes]:
    """Parse space-separated `whsec_` secrets into signing keys. Return no keys for None.

    Raises:
        ValueError: the list is empty, or a secret is malformed. The text does not quote it.
    """
    if text is None:
        return []
    if not text.strip():  # An empty value may mean that a script failed to fetch the secret.
        raise ValueError(
            f"{SECRET_VARIABLE} is empty; set it to a whsec_ secret, or unset it to send "
            "unsigned requests"
        )
    keys = []
    for number, secret in enumerate(text.split(), 1):
        key = b""
        encoded = secret.removeprefix("whsec_")
        with suppress(ValueError):
            key = b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
        if not key or encoded == secret:
            raise ValueError(
                f"secret {number} in {SECRET_VARIABLE} must be whsec_ followed by base64"
            )
        keys.append(key)
    return keys


def check_url(url: str) -> None:
    """Raise ValueError unless `url` is a valid webhook URL.

    The error message omits the URL, which may contain a secret.
    """
    with suppress(httpx2.InvalidURL):
        parts = httpx2.URL(url)
        if parts.scheme in {"http", "https"} and parts.host and 0 < (parts.port or 80) < 2**16:
            return
    raise ValueError("--post needs an http:// or https:// URL, such as https://example.com/hook")


def _describe_root_cause(error: BaseException) -> str:
    """Describe the innermost error, because the outer ones are often empty or vague."""
    while inner := error.__cause__ or error.__context__:
        error = inner
    return str(error) or type(error).__name__


class WebhookSender:
    """Posts entries over connections that stay open. Worker threads may share one sender.

    Args:
        keys: each key adds a signature, so that a receiver can rotate its secret.
        short_log_id: becomes part of `webhook-id`, because another log reuses the same entry ids.
    """

    def __init__(self, url: str, keys: Sequence[bytes], short_log_id: str) -> None:
        parts = httpx2.URL(url)
        self._url = httpcore2.URL(
            scheme=parts.raw_scheme, host=parts.raw_host, port=parts.port, target=parts.raw_path
        )
        self._fixed_headers = {
            "host": parts.netloc.decode(),
            "user-agent": f"replog/{replog.__version__}",
            "content-type": "application/json",
        }
        if parts.userinfo:
            credentials = b64encode(f"{parts.username}:{parts.password}".encode()).decode()
            self._fixed_headers["authorization"] = f"Basic {credentials}"
        self._keys = keys
        self._short_log_id = short_log_id
        # The SSL context honours SSL_CERT_FILE, and the pool ignores proxy variables.
        self._http = httpcore2.AsyncConnectionPool(
            ssl_context=httpx2.create_ssl_context(),
            max_connections=None,
            keepalive_expiry=IDLE_CONNECTION_TIMEOUT_S,
            network_backend=SingleWriteBackend(),
        )
        # httpcore's timeouts apply to each read. Only an async request can have a total deadline.
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def send(self, entry: replog.Entry) -> None:
        """Post the entry once. Raise `DeliveryError` if the consumer should retry it."""
        payload = {"id": entry.id, "topic": entry.topic, "message": entry.message}
        body = json.dumps(payload, ensure_ascii=False, separators=(",", ":")).encode()
        post = self._post(body, self._headers(entry.id, body))
        status = asyncio.run_coroutine_threadsafe(post, self._loop).result()
        if status is None:
            raise DeliveryError(f"the receiver did not respond in {TIMEOUT_S:g} s")
        if not httpx2.codes.is_success(status):
            raise DeliveryError(f"the receiver responded with status {status}")

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._http.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _post(self, body: bytes, headers: dict[str, str]) -> int | None:
        """Return the status of the response, or None if it did not arrive in time."""
        request = self._http.stream("POST", self._url, content=body, headers=[*headers.items()])
        status = None
        try:
            async with asyncio.timeout(TIMEOUT_S), request as response:
                status = response.status
                # Success depends only on the status. The body is read so that the connection can be
                # reused.
                async for _ in response.aiter_stream():
                    pass
        except TimeoutError:
            pass
        except (httpcore2.NetworkError, httpcore2.ProtocolError, OSError) as error:
            if status is None:
                raise DeliveryError(
                    f"the request to the receiver failed: {_describe_root_cause(error)}"
                ) from error
        return status

    def _headers(self, entry_id: int, body: bytes) -> dict[str, str]:
        webhook_id, timestamp = f"{entry_id}-{self._short_log_id}", str(int(time.time()))
        headers = {
            **self._fixed_headers,
            "webhook-id": webhook_id,
            "webhook-timestamp": timestamp,
        }
        signed = f"{webhook_id}.{timestamp}.".encode() + body
        if self._keys:
            digests = (hmac.digest(key, signed, "sha256") for key in self._keys)
            headers["webhook-signature"] = " ".join(f"v1,{b64encode(d).decode()}" for d in digests)
        return headers
