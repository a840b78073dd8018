"""Delivery of entries as Standard Webhooks, for `replog consume --post`."""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import socket
import ssl
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final

import httpcore2
import httpx2
import msgspec

import replog
from replog.client.consumer.options import RetryAfterError
from replog.client.results import LOG_ID_PREFIX_DIGITS
from replog.tools.webhook.excerpts import find_secrets, make_excerpt
from replog.tools.webhook.single_write import SingleWriteBackend

SECRET_VARIABLE: Final = "REPLOG_WEBHOOK_SECRET"  # noqa: S105 - the name of a variable
TIMEOUT_S: Final = 15.0
IDLE_CONNECTION_TIMEOUT_S: Final = 5.0
RETRY_AFTER_S_MAX: Final = 300.0
REFUSAL_TIMEOUT_S: Final = 0.5
"""How long the body of a refusal may take after its headers."""
REFUSAL_BYTES_MAX: Final = 16 * 1024
"""This exceeds the excerpt, so that an ordinary error page leaves the connection reusable."""

_COMPRESSIONS: Final = frozenset({"br", "deflate", "gzip", "zstd"})


class DeliveryError(RetryAfterError):
    """The receiver did not respond with a 2xx in time. The error message omits the URL.

    The replicated log stores the message. The start of the response may have personal data, so it
    is a note (`add_note`), which is only printed.
    """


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


def _parse_url(url: str) -> httpx2.URL:
    """Raise ValueError unless `url` is a valid webhook URL.

    The error message omits the URL, which may contain a secret.
    """
    with suppress(httpx2.InvalidURL, UnicodeError):
        parts = httpx2.URL(url)
        parts.raw_host.decode().encode("idna")  # The resolver rejects empty and long labels.
        is_port_valid = parts.port is None or 0 < parts.port < 2**16
        if parts.scheme in {"http", "https"} and parts.host and is_port_valid:
            return parts
    raise ValueError("--post needs an http:// or https:// URL, such as https://example.com/hook")


def _create_tls_context() -> ssl.SSLContext:
    """Return the context for https. Raises: ValueError, which names the variable at fault."""
    ca_file = os.environ.get("SSL_CERT_FILE")
    ca_directories = os.environ.get("SSL_CERT_DIR")
    # OpenSSL accepts a missing directory, and then rejects every certificate.
    is_missing = ca_directories and not any(map(os.path.isdir, ca_directories.split(os.pathsep)))
    if is_missing and not ca_file:
        raise ValueError(f"cannot use SSL_CERT_DIR={ca_directories}: it is not a directory")
    try:
        return httpx2.create_ssl_context()
    except OSError as error:
        is_key_log = error.filename and error.filename == os.environ.get("SSLKEYLOGFILE")
        name = "SSLKEYLOGFILE" if is_key_log else "SSL_CERT_FILE"
        reason = "it has no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ValueError(f"cannot use {name}={os.environ.get(name)}: {reason}") from error


def _describe_failure(error: BaseException) -> str:
    """Describe why a request failed, in words that contain no part of the URL or the headers.

    The result is stored in the log. The libraries' own messages can quote the host name, or a
    response that echoes the request, and either may contain a secret.
    """
    is_protocol_error = isinstance(error, httpcore2.ProtocolError)
    while True:  # The innermost error has the cause, and the outer ones are vague.
        match error:
            case ssl.SSLCertVerificationError():
                return f"the receiver's certificate: {error.verify_message.partition(',')[0]}"
            case ssl.SSLError():
                return f"TLS with the receiver failed: {error.reason or 'connection closed'}"
            case socket.gaierror():
                return f"cannot resolve the receiver's name: {error.strerror}"
            case OSError(errno=int(number)):
                return f"the request to the receiver failed: {os.strerror(number)}"
            case BaseExceptionGroup():
                error = error.exceptions[0]
            case _ if inner := error.__cause__ or error.__context__:
                error = inner
            case _ if is_protocol_error:
                return "the receiver sent no valid HTTP response"
            case _:
                return f"the request to the receiver failed: {type(error).__name__}"


def parse_retry_after_s(value: str, now: datetime) -> float:
    """Return the pause that a Retry-After header requests, up to the cap; 0 if it is invalid."""
    value = value.strip()
    try:
        if value.isdecimal():
            seconds = float(value)
        else:
            date = parsedate_to_datetime(value)
            seconds = (date.replace(tzinfo=date.tzinfo or UTC) - now).total_seconds()
    except ValueError, OverflowError:
        return 0.0
    return min(max(seconds, 0.0), RETRY_AFTER_S_MAX)


async def _read_refusal(response: httpcore2.Response, into: bytearray) -> None:
    """Read the start of the body. `into` keeps what has arrived before a timeout or an error."""
    async with asyncio.timeout(REFUSAL_TIMEOUT_S):
        async for chunk in response.aiter_stream():
            into.extend(chunk)
            if len(into) > REFUSAL_BYTES_MAX:
                return


class LogOrigins(msgspec.Struct, frozen=True):
    """The response to `GET /origins`.

    Attributes:
        origins: the last entry that came from each log that this one was restored from.
    """

    log_id: str
    origins: dict[str, int] = {}

    def webhook_id(self, entry_id: int) -> str:
        """Return an id that a restore keeps, and that differs for entries that reuse `entry_id`."""
        earlier = (log for log, last_id in self.origins.items() if entry_id <= last_id)
        log_id = next(earlier, self.log_id)  # The oldest log comes first.
        return f"{entry_id}-{log_id[:LOG_ID_PREFIX_DIGITS]}"


class WebhookSender:
    """Posts entries over connections that stay open. Worker threads may share one sender.

    Args:
        keys: each key adds a signature, so that a receiver can rotate its secret.
        headers: the result of `load_headers`. It may replace the user agent and the content type.

    Raises:
        ValueError: the URL is invalid, its credentials conflict with `headers`, or the CA
            certificates for it cannot be read.
    """

    def __init__(
        self, url: str, keys: Sequence[bytes], headers: Mapping[str, str] | None = None
    ) -> None:
        parts = _parse_url(url)
        self._url = httpcore2.URL(
            scheme=parts.raw_scheme, host=parts.raw_host, port=parts.port, target=parts.raw_path
        )
        self._fixed_headers = {
            "host": parts.netloc.decode(),
            "user-agent": f"replog/{replog.__version__}",
            "content-type": "application/json",
            **(headers or {}),
        }
        if parts.userinfo:
            if "authorization" in self._fixed_headers:
                raise ValueError(
                    "give either credentials in the URL of --post, or an Authorization header"
                )
            credentials = b64encode(f"{parts.username}:{parts.password}".encode()).decode()
            self._fixed_headers["authorization"] = f"Basic {credentials}"
        self._keys = keys
        self._secrets = find_secrets(parts, self._fixed_headers)
        # The pool ignores proxy variables and redirects, so no other host gets the headers.
        self._http = httpcore2.AsyncConnectionPool(
            ssl_context=_create_tls_context() if parts.scheme == "https" else None,
            max_connections=None,
            keepalive_expiry=IDLE_CONNECTION_TIMEOUT_S,
            network_backend=SingleWriteBackend(),
        )
        # httpcore's timeouts apply to each read. Only an async request can have a total deadline.
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def send(self, origins: LogOrigins, entry: replog.Entry) -> None:
        """Post the entry once. Raise `DeliveryError` if the consumer should retry it."""
        payload = {"id": entry.id, "topic": entry.topic, "message": entry.message}
        body = json.dumps(payload, ensure_ascii=False, separators=(",", ":")).encode()
        post = self._post(body, self._headers(origins.webhook_id(entry.id), body))
        asyncio.run_coroutine_threadsafe(post, self._loop).result()

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._http.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _post(self, body: bytes, headers: dict[str, str]) -> None:
        request = self._http.stream("POST", self._url, content=body, headers=list(headers.items()))
        response = None
        refusal = bytearray()
        try:
            async with asyncio.timeout(TIMEOUT_S), request as response:
                if httpx2.codes.is_success(response.status):
                    # Success depends only on the status. The body is read so that the connection
                    # can be reused.
                    async for _ in response.aiter_stream():
                        pass
                else:
                    await _read_refusal(response, into=refusal)
        except TimeoutError:
            pass
        except (httpcore2.NetworkError, httpcore2.ProtocolError, OSError) as error:
            if response is None:
                raise DeliveryError(_describe_failure(error)) from error
        if response is None:
            raise DeliveryError(f"the receiver did not respond in {TIMEOUT_S:g} s")
        if not httpx2.codes.is_success(response.status):
            raise self._describe_refusal(response, bytes(refusal))

    def _describe_refusal(self, response: httpcore2.Response, body: bytes) -> DeliveryError:
        headers = httpx2.Headers(response.headers)
        error = DeliveryError(
            f"the receiver responded with status {response.status}",
            parse_retry_after_s(headers.get("retry-after", ""), datetime.now(UTC)),
            is_rate_limit=response.status == httpx2.codes.TOO_MANY_REQUESTS,
        )
        if headers.get("content-encoding", "").lower() in _COMPRESSIONS:
            error.add_note("its response is compressed, and is not shown")
        elif excerpt := make_excerpt(body, self._secrets):
            error.add_note(f"its response: {excerpt}")
        return error

    def _headers(self, webhook_id: str, body: bytes) -> dict[str, str]:
        timestamp = str(int(time.time()))
        headers = {**self._fixed_headers, "webhook-id": webhook_id, "webhook-timestamp": timestamp}
        signed = f"{webhook_id}.{timestamp}.".encode() + body
        if self._keys:
            digests = (hmac.digest(key, signed, "sha256") for key in self._keys)
            headers["webhook-signature"] = " ".join(f"v1,{b64encode(d).decode()}" for d in digests)
        return headers
