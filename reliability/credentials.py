"""The certificate authority and the token with which a harness's clients reach the nodes."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a client needs to reach a node. The defaults suit a node without TLS and tokens.

    Attributes:
        tls: The context for `https` URLs, which trusts the cluster's certificate authority.
    """

    token: str | None = None
    tls: ssl.SSLContext | None = None

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that every request needs."""
        return {} if self.token is None else {"authorization": f"Bearer {self.token}"}

    def connection(self, url: str, *, timeout_s: float) -> http.client.HTTPConnection:
        """Return a connection to the node at `url`, which is not open yet."""
        parts = urlsplit(url)
        if parts.scheme == "https":
            return http.client.HTTPSConnection(parts.netloc, timeout=timeout_s, context=self.tls)
        return http.client.HTTPConnection(parts.netloc, timeout=timeout_s)
