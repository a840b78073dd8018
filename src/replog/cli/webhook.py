"""Delivery of entries as Standard Webhooks, for `replog consume --post`."""

from __future__ import annotations

import hmac
import json
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import httpx2

import replog

SECRET_VARIABLE: Final = "REPLOG_WEBHOOK_SECRET"  # noqa: S105 - the name of a variable
TIMEOUT_S: Final = 15.0


class DeliveryError(Exception):
    """The receiver did not respond with a 2xx in time. The text never contains the URL."""


def parse_secrets(text: str) -> list[bytes]:
    """Return the signing keys in a list of `whsec_` secrets that spaces separate.

    Raises:
        ValueError: a secret is malformed. The text does not quote it.
    """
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
    """Raise ValueError unless `url` can be a receiver. The text omits it: it may hold a secret."""
    with suppress(httpx2.InvalidURL):
        parts = httpx2.URL(url)
        if parts.scheme in {"http", "https"} and parts.host and 0 < (parts.port or 80) < 2**16:
            return
    raise ValueError("--post needs an http:// or https:// URL, such as https://example.com/hook")


class WebhookSender:
    """Posts entries over connections that stay open. Worker threads may share one sender.

    Args:
        keys: each key adds a signature, so that a receiver can rotate its secret.
        short_log_id: becomes part of `webhook-id`, because another log reuses the same entry ids.
    """

    def __init__(self, url: str, keys: Sequence[bytes], short_log_id: str) -> None:
        self._url = url
        self._keys = keys
        self._short_log_id = short_log_id
        # The SSL context honours SSL_CERT_FILE, and the client ignores proxy variables.
        self._http = httpx2.Client(
            timeout=TIMEOUT_S,
            verify=httpx2.create_ssl_context(),
            trust_env=False,
            limits=httpx2.Limits(max_connections=None, max_keepalive_connections=None),
        )

    def send(self, entry: replog.Entry) -> None:
        """Make one attempt. Raises: DeliveryError: the consumer should retry the entry."""
        payload = {"id": entry.id, "topic": entry.topic, "message": entry.message}
        body = json.dumps(payload, ensure_ascii=False, separators=(",", ":")).encode()
        headers = self._headers(entry.id, body)
        deadline = time.monotonic() + TIMEOUT_S
        try:
            request = self._http.stream("POST", self._url, content=body, headers=headers)
            # The status decides. The body is only read so that the connection can be reused.
            with request as response, suppress(httpx2.HTTPError):
                for _ in response.iter_raw():
                    if time.monotonic() > deadline:
                        break
        except httpx2.TimeoutException as error:
            raise DeliveryError(f"the receiver did not respond in {TIMEOUT_S:g} s") from error
        except httpx2.HTTPError as error:
            raise DeliveryError(f"the request to the receiver failed: {error}") from error
        if not response.is_success:
            raise DeliveryError(f"the receiver responded with status {response.status_code}")

    def close(self) -> None:
        self._http.close()

    def _headers(self, entry_id: int, body: bytes) -> dict[str, str]:
        webhook_id, timestamp = f"{entry_id}-{self._short_log_id}", str(int(time.time()))
        headers = {
            "content-type": "application/json",
            "webhook-id": webhook_id,
            "webhook-timestamp": timestamp,
        }
        signed = f"{webhook_id}.{timestamp}.".encode() + body
        if self._keys:
            digests = (hmac.digest(key, signed, "sha256") for key in self._keys)
            headers["webhook-signature"] = " ".join(f"v1,{b64encode(d).decode()}" for d in digests)
        return headers
