"""Splits, validates and normalises the URLs of nodes.

PURE.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from replog.client.arguments.values import to_plain_str

DEFAULT_URL = "http://127.0.0.1:8000"

_CREDENTIALS_PATTERN = re.compile(
    r"(?:(?<=//)|^(?!\w+://)).*@"
    r"|(?<=:)[^/:]{12,}$"  # a password without a host
    r"|(?:(?<=token=)|(?<=password=))[^&]*",
    re.DOTALL,
)
"""Matches possible credentials in an invalid URL, so that error messages can hide them."""

_FURTHER_VARIABLES_PATTERN = re.compile(r"(\s\w+=).*", re.DOTALL)
"""The rest of an environment file, which ends up in its first variable if it has CR line ends."""

_URL_SEPARATOR_PATTERN = re.compile(r"\s*,\s*(?=https?://)", re.IGNORECASE)
"""A comma between two URLs. Other commas may be part of a password."""


def split_urls(value: str | Sequence[str]) -> list[str]:
    """Return the URLs in a comma-separated string, or in a sequence of such strings."""
    texts = [value] if isinstance(value, str) else value
    return [
        url
        for text in texts
        for url in _URL_SEPARATOR_PATTERN.split(to_plain_str(text).rstrip(", \r"))
    ]


def normalize_urls(value: str | Sequence[str]) -> tuple[str, ...]:
    """Return normalised node URLs: lower-case scheme, no credentials and no trailing slash.

    Raises:
        ValueError: a URL is invalid, or none was given.
    """
    urls = []
    for text in split_urls(value):
        url = normalize_url(text)
        if url is None:
            redacted = _CREDENTIALS_PATTERN.sub("", text)
            redacted = _FURTHER_VARIABLES_PATTERN.sub(r"\1...", redacted).replace("\r", r"\r")
            raise ValueError(f'got "{redacted}", expected a node URL such as {DEFAULT_URL}')
        host = urlsplit(url).netloc
        urls.append(url.replace(host, host.rpartition("@")[2], 1))
    if not urls:
        raise ValueError("give at least one node URL")
    return tuple(urls)


def normalize_url(text: str) -> str | None:
    """Return a normalised URL, or None if it is invalid. A path is allowed, for proxies."""
    try:
        parts = urlsplit(text)
        has_host = bool(parts.hostname) and parts.port != 0  # An invalid port raises ValueError.
    except ValueError:
        return None
    has_extras = parts.query or parts.fragment or not text.isprintable() or " " in text
    has_extras = has_extras or "," in (parts.hostname or "")
    if parts.scheme not in {"http", "https"} or not has_host or has_extras:
        return None
    return parts.scheme + text[len(parts.scheme) :].rstrip("/")
