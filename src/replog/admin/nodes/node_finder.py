"""Reaches the other nodes of a cluster, whose advertised URLs may not work from here."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

import replog
from replog.admin.nodes.node_client import (
    Endpoints,
    NodeSkippedError,
    NodeUnreachableError,
)
from replog.admin.nodes.node_reports import ListedMember, MemberList
from replog.common.exit_codes import CommandError

if TYPE_CHECKING:
    from replog.admin.nodes.health_report import HealthReport


class NodeFinder:
    """Queries the nodes that the node at `via_url` knows. Threads may share it.

    Attributes:
        members: the membership; empty if that node did not return it.
    """

    def __init__(self, endpoints: Endpoints, via_url: str, timeout_s: float) -> None:
        self.endpoints = endpoints
        self._via_url = via_url
        self._timeout_s = timeout_s
        self.members = MemberList()
        with suppress(CommandError), endpoints.node(via_url, timeout_s) as node:
            self.members = node.fetch("/members", MemberList)

    def member(self, url: str) -> ListedMember:
        """Return what the membership says about the node that a health report calls `url`."""
        return self.members.find(url) or ListedMember(url)

    def fetch(self, url: str) -> HealthReport:
        """Return the report of the node that a health report calls `url`.

        Inside a container, only its peer URL may work. Behind a proxy, only a given URL may.

        Raises:
            CommandError: the failure at the node's own URLs that says most about the node.
        """
        member = self.member(url)
        errors: list[CommandError] = []
        own_urls = dict.fromkeys([url, member.peer_url or url])
        for own_url in own_urls:
            try:
                report = self._fetch_at(own_url)
            except NodeUnreachableError as error:
                errors.append(error)
                continue
            # A node that is not a member has replaced this one, for example after a lost disk.
            if member.node_id is None or self.members.find(report.node_id) in {None, member}:
                return report
            errors.append(NodeUnreachableError(own_url, "another member responds at its URL"))
        for given_url in self.endpoints.urls if member.node_id else ():
            if given_url != self._via_url and given_url not in own_urls:
                with suppress(CommandError):
                    if (report := self._fetch_at(given_url)).node_id == member.node_id:
                        return report
        raise max(errors, key=is_rejection)

    def fetch_all(self, urls: Iterable[str]) -> list[HealthReport | CommandError]:
        """Query these nodes concurrently, and return the health or the failure of each."""

        def fetch_status(url: str) -> HealthReport | CommandError:
            try:
                return self.fetch(url)
            except CommandError as error:
                return error

        with ThreadPoolExecutor(max_workers=16) as pool:
            return list(pool.map(fetch_status, urls))

    def _fetch_at(self, url: str) -> HealthReport:
        try:
            with self.endpoints.node(url, self._timeout_s) as node:
                return node.health()
        except CommandError as error:
            had_no_login = (
                self.endpoints.has_only_url_credentials and url not in self.endpoints.urls
            )
            if had_no_login and isinstance(error.__cause__, replog.NotAllowedError):
                reason = "it requires a token, and the credentials in --url are only for that URL"
                raise NodeSkippedError(url, reason) from None
            raise


def is_rejection(error: CommandError) -> bool:
    """Return whether a request failed because of TLS or its token, rather than the network."""
    from replog.client.errors import FailureKind

    if isinstance(error, NodeUnreachableError):
        return error.kind in {
            FailureKind.UNTRUSTED_CERTIFICATE,
            FailureKind.TLS_HANDSHAKE,
            FailureKind.NOT_TLS,
        }
    return isinstance(error.__cause__, replog.NotAllowedError)
