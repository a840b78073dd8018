"""The URLs and host names of nodes. A parser raises ValueError for invalid text."""

from __future__ import annotations

import re
import socket
from ipaddress import ip_address
from urllib.parse import urlsplit

_DEFAULT_PORTS = {"http": 80, "https": 443}


def parse_node_url(text: str) -> str:
    """Return a node's base URL in canonical form, so that URLs can be compared as strings."""
    parts = urlsplit(text)
    port = parts.port  # Raises ValueError for an invalid port.
    if parts.scheme not in _DEFAULT_PORTS or not parts.hostname or port == 0:
        raise ValueError(text)
    if parts.path not in {"", "/"} or parts.query or parts.fragment or "@" in parts.netloc:
        raise ValueError(text)
    if any(map(str.isspace, text)):
        raise ValueError(text)
    parts.hostname.encode("idna")  # Raises UnicodeError, a ValueError, for an invalid name.
    return base_url(parts.scheme, parts.hostname, port)


def base_url(scheme: str, host: str, port: int | None) -> str:
    """Return `scheme://host:port` in lowercase, omitting a default port."""
    name = f"[{host}]" if ":" in host else host
    port_suffix = "" if port in {None, _DEFAULT_PORTS[scheme]} else f":{port}"
    return f"{scheme}://{name.lower()}{port_suffix}"


def parse_node_urls(text: str) -> tuple[str, ...]:
    urls = tuple(parse_node_url(url.strip()) for url in text.split(",") if url.strip())
    if len(set(urls)) != len(urls):
        raise ValueError(text)
    return urls


def parse_host_names(text: str) -> tuple[str, ...]:
    names = tuple(name.strip().lower() for name in text.split(",") if name.strip())
    for name in names:
        if re.fullmatch(r"[\w-]+(\.[\w-]+)*", name):
            name.encode("idna")  # Raises UnicodeError, a ValueError, for an invalid name.
        else:
            ip_address(name)
    return names


def replace_wildcard_host(url: str, name: str) -> str:
    """Replace the host `0.0.0.0` or `::`, which others cannot connect to, with `name`."""
    try:
        parts = urlsplit(url)
        addresses = socket.getaddrinfo(parts.hostname, None, flags=socket.AI_NUMERICHOST)
    except OSError, ValueError:  # The host is a name, or is invalid.
        return url
    is_wildcard = addresses[0][4][0] in {"0.0.0.0", "::"}  # noqa: S104 - compared
    return base_url(parts.scheme, name, parts.port) if is_wildcard else url


def is_loopback(host: str) -> bool:
    """Return whether `host`, an address or a name, is reachable only from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
