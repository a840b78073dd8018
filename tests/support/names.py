"""Keeps a command that runs in the test's process from asking a name server."""

import socket

import pytest

from replog.config.addresses import is_loopback


def resolve_only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_loopback(host, *arguments, **options):
        if not is_loopback(host):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
