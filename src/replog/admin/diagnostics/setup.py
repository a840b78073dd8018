"""Finds the faults in a cluster's setup that cause no trouble yet.

Each node compares its tokens and settings with its peers' (`replog.http.peers.self_check`). This
module prints those results, and tests only what a client alone can see: URLs and certificates.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from urllib.parse import urlsplit

import replog
from replog.admin.diagnostics.diagnosis import PROXY_CA_ADVICE, Diagnosis
from replog.admin.diagnostics.probing import (
    PROBE_TIMEOUT_S,
    ProbedNode,
    choose_reference_node,
    fetch_membership,
)
from replog.admin.nodes.node_client import Endpoints, NodeUnreachableError
from replog.admin.nodes.node_finder import is_rejection
from replog.admin.nodes.node_reports import (
    ClusterReport,
    MemberList,
    ReportedWarning,
    SelfCheckReport,
)
from replog.common.exit_codes import CommandError
from replog.config.addresses import is_loopback

SELF_CHECK_TIMEOUT_S = 20.0

_CERTIFICATE_ADVICE = (
    "put a valid chain and its key in the node's files, which the node reloads within 5 seconds. "
    "Give a new CA to all nodes and clients first"
)
_URL_ADVICE = (
    "restart the node with an advertise_url that clients can reach, and that the "
    "node's certificate lists if the node has one"
)
_AUTHENTICATION_ADVICE = (
    "give every client a token, restart each node with --tokens and the line `open` in that file, "
    "and then remove the line on all nodes"
)


@dataclass(frozen=True, slots=True)
class _Inspection:
    """What a reachable node says about its setup. None means that it did not say.

    Attributes:
        is_open: it responds to a request without a token.
        warnings: the results of its self-check.
        check_error: why it did not return them.
    """

    member: ProbedNode
    advertised_url: str | None
    is_open: bool | None
    peer_url: str | None = None
    warnings: Sequence[ReportedWarning] = ()
    check_error: str | None = None

    @property
    def url(self) -> str:
        return self.member.url


def diagnose_setup(members: list[ProbedNode]) -> list[Diagnosis]:
    has_failover = any(member.health.voting is not None for member in members)
    membership = fetch_membership(choose_reference_node(members))
    reference_url = choose_reference_node(members).url
    with ThreadPoolExecutor(max_workers=16) as pool:
        nodes = list(pool.map(_inspect, [member for member in members if member.is_reachable]))
        test = partial(
            _test_as_client, balancers=_balancer_urls(nodes, membership), has_failover=has_failover
        )
        as_client = list(pool.map(test, nodes))
    reference = next(node for node in nodes if node.url == reference_url)
    return [
        *(finding for findings in as_client for finding in findings),
        *_diagnose_proxy_certificates(members),
        *_diagnose_hidden_members(members),
        *_diagnose_shared_addresses(members[0].endpoints, membership),
        *_diagnose_self_checks(nodes, reference),
        *_diagnose_tokens(nodes),
        *_diagnose_versions(nodes, reference),
    ]


def _inspect(member: ProbedNode) -> _Inspection:
    is_open = None
    advertised_url = None
    try:
        advertised_url = _fetch_advertised_url(member.endpoints.anonymous(), member)
        is_open = True
    except CommandError as error:
        if isinstance(error.__cause__, replog.NotAllowedError):
            is_open = False
    node = _Inspection(member, advertised_url, is_open)
    try:
        if is_open is False:
            node = replace(node, advertised_url=_fetch_advertised_url(member.endpoints, member))
        with member.connect() as client:
            result = client.fetch("/health/checks", SelfCheckReport, within_s=SELF_CHECK_TIMEOUT_S)
    except CommandError as error:
        return replace(node, check_error=str(error))
    return replace(node, peer_url=result.peer_url, warnings=result.warnings)


def _fetch_advertised_url(endpoints: Endpoints, member: ProbedNode) -> str | None:
    with endpoints.node(member.health.url, PROBE_TIMEOUT_S) as node:
        rows = node.fetch("/cluster?last=0&self=1", ClusterReport).nodes
    # The node that responds comes first. Behind a load balancer, it may be another one.
    return rows[0].url if rows and rows[0].node_id in {None, member.node_id} else None


# --- URLs and certificates ------------------------------------------------------------------------


def _balancer_urls(nodes: Sequence[_Inspection], membership: MemberList) -> set[str | None]:
    """Return the client URLs that several nodes advertise, and that are no node's own address."""
    advertised: dict[str | None, str | None] = {row.node_id: row.url for row in membership.nodes}
    advertised |= {
        node.member.node_id: node.advertised_url for node in nodes if node.advertised_url
    }
    shared = {url for url, count in Counter(advertised.values()).items() if count > 1}
    return shared - {node.peer_url for node in nodes}


def _test_as_client(
    node: _Inspection, *, balancers: set[str | None], has_failover: bool
) -> list[Diagnosis]:
    """Test every URL that a client can learn for the node, and the node's certificate."""
    # Nothing connects to the advertised URL of a fixed master's secondary, or of a single node.
    is_used = has_failover or bool(node.member.health.secondaries)
    findings = list(_diagnose_certificate(node, is_url_used=is_used or node.member.is_master))
    for url in dict.fromkeys(filter(None, (node.url, node.advertised_url))):
        if url != node.member.health.url and (
            finding := _test_url(node, url, is_balancer=url in balancers)
        ):
            is_harmless = finding.needs_no_action or not (is_used or url == node.url)
            findings.append(replace(finding, needs_no_action=is_harmless))
    return findings


def _test_url(node: _Inspection, url: str, *, is_balancer: bool) -> Diagnosis | None:
    from replog.client.network.connections import is_unknown_ca

    health = node.member.health
    endpoints = node.member.endpoints
    # A token that has travelled encrypted so far must not be sent in plain text.
    is_downgrade = url.startswith("http:") and health.url.startswith("https:")
    is_anonymous = is_downgrade or endpoints.has_only_url_credentials
    try:
        with (endpoints.anonymous() if is_anonymous else endpoints).node(
            url, PROBE_TIMEOUT_S
        ) as peer:
            if is_anonymous:
                peer.request("GET", "/livez")
                return None
            found = peer.health()
            is_same_log = found.first_log_id == health.first_log_id
            if found.node_id == health.node_id or (is_balancer and is_same_log):
                return None
        reason = "it leads to another node"
    except NodeUnreachableError as error:
        if not is_rejection(error):
            return _diagnose_unreachable_url(node, error, is_behind_proxy=is_downgrade)
        reason = error.reason
        if is_unknown_ca(reason):  # Another advertise_url would have a certificate of the same CA.
            text = f"its URL {url} cannot be checked from here: {reason}"
            return Diagnosis(node.url, text, PROXY_CA_ADVICE)
    except CommandError as error:
        reason = str(error)
    return Diagnosis(node.url, f"clients cannot use its URL {url}: {reason}", _URL_ADVICE)


def _diagnose_unreachable_url(
    node: _Inspection, error: NodeUnreachableError, *, is_behind_proxy: bool
) -> Diagnosis | None:
    """Return a finding for a URL that may work from the clients' network, but not from here."""
    from replog.client.errors import FailureKind

    url = error.url
    if _is_local(url) and not (node.peer_url and _is_local(node.peer_url)):
        return None  # A container advertises its port on the host, which containers cannot reach.
    text = f"its URL {url} cannot be reached from here: {error.reason}"
    advice = f"if clients that use no proxy cannot reach the URL either, {_URL_ADVICE}"
    is_wrong = error.kind is FailureKind.REFUSED and not is_behind_proxy
    if not is_wrong and url == node.peer_url and node.member.health.voting is not None:
        # The other nodes check this URL too, and report it if it is wrong.
        advice = (
            "the nodes use this URL for each other, so this machine may be outside their network, "
            "as with a forwarded port. Run this command on a node, with --config"
        )
    return Diagnosis(node.url, text, advice, needs_no_action=not is_wrong)


def _is_local(url: str) -> bool:
    return is_loopback(urlsplit(url).hostname or "localhost")


def _diagnose_hidden_members(members: list[ProbedNode]) -> Iterator[Diagnosis]:
    """Report the connected secondaries whose URL leads to another node."""
    found_ids = {member.health.node_id for member in members}
    unreachable_urls = {member.url for member in members if not member.is_reachable}
    for member in members:
        for row in member.health.secondaries:
            url = row.url
            node_id = row.node_id
            is_connected = row.link == "streaming" and node_id is not None
            if is_connected and node_id not in found_ids and url not in unreachable_urls:
                text = f"this is the URL of node {node_id}, but it leads to another node"
                yield Diagnosis(url, text, "give each node its own advertise_url")


def _diagnose_shared_addresses(endpoints: Endpoints, membership: MemberList) -> Iterator[Diagnosis]:
    """Report members with one peer URL, which version 1.1.0 recorded after two nodes swapped."""
    for url, count in Counter(member.peer_url for member in membership.nodes).items():
        if url is not None and count > 1:
            ids = " and ".join(str(member.node_id) for member in membership.matches(url))
            text = f"the members {ids} are listed at this address, so only one of them is reached"
            command = endpoints.suggest("members", "add", "URL")
            advice = f"run `{command}` with the address of the one that runs elsewhere"
            yield Diagnosis(url, text, advice)


def _diagnose_proxy_certificates(members: list[ProbedNode]) -> Iterator[Diagnosis]:
    """Check the given URLs that the nodes were not inspected at."""
    inspected = {member.health.url for member in members}
    for url in members[0].endpoints.urls:
        if url.startswith("https:") and url not in inspected:
            with suppress(OSError):  # One URL of a list may be down.
                for problem in _expiring_certificates(url, members[0].endpoints.ca):
                    yield Diagnosis(url, problem, "renew the certificate that this URL serves")


def _diagnose_certificate(node: _Inspection, *, is_url_used: bool) -> Iterator[Diagnosis]:
    reported = node.member.health.certificate_problems
    for problem, code in reported.items():
        if code == "unlisted-host":
            advice = "correct the node's advertise_url, peer_url or certificate"
            yield Diagnosis(node.url, problem, advice, needs_no_action=not is_url_used)
        else:
            yield Diagnosis(node.url, problem, _CERTIFICATE_ADVICE)
    # The node does not know the CAs of its clients.
    if node.member.health.url.startswith("https:"):
        try:
            problems = _expiring_certificates(node.member.health.url, node.member.endpoints.ca)
        except OSError as error:
            problems = [f"its certificate was not checked: {error}"]
        for problem in problems:
            if not any(problem in line for line in reported):
                yield Diagnosis(node.url, problem, _CERTIFICATE_ADVICE)


def _expiring_certificates(url: str, ca: str | None) -> list[str]:
    """Connect like a client, and describe the certificates that expire soon. Raises `OSError`."""
    from replog.client.network.connections import create_tls_context
    from replog.credentials import tls

    parts = urlsplit(url)
    context = create_tls_context(url, ca)
    with (
        socket.create_connection((parts.hostname, parts.port or 443), PROBE_TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=parts.hostname) as secure,
    ):
        leaf = tls.ChainLink.parse(secure.getpeercert() or {})
    trusted = tls.trusted_cas(context)
    chain = tls.build_chain(leaf, (), trusted)
    # `ssl` hides the intermediate CAs that lead to the root, but a single root must be the one.
    if len(chain) == len(trusted) == 1 and not leaf.is_root:
        chain += trusted
    return list(tls.describe_validity(chain, within_s=tls.EXPIRY_WARNING_S).values())


# --- tokens and settings --------------------------------------------------------------------------


def _diagnose_self_checks(
    nodes: Sequence[_Inspection], reference: _Inspection
) -> Iterator[Diagnosis]:
    reported: set[object] = set()
    for node in nodes:
        if node.check_error is not None:
            text = f"its setup was not checked: {node.check_error}"
            yield Diagnosis(node.url, text, "fix that cause, and run this command again")
        for warning in node.warnings:
            if warning.kind == "different-setting" and warning.peer_id != reference.member.node_id:
                continue  # Each node compares itself with all others, but one comparison suffices.
            subject: object = (node.url, warning)
            if warning.kind == "different-tokens":  # Both nodes report the difference.
                subject = frozenset({node.member.health.node_id, warning.peer_id})
            elif warning.kind in {"expiring-token", "open-peer"}:  # Every node reports it.
                subject = warning
            if subject in reported:
                continue
            reported.add(subject)
            yield Diagnosis(
                node.url,
                warning.text + warning.admin_detail,
                node.member.add_connection_options(warning.advice),
                needs_no_action=not warning.needs_action,
                # Each warning about a setting says something else, so none is summarised.
                kind=None if "setting" in warning.kind else f"warnings of the kind {warning.kind}",
                cause=warning.cause,
            )


def _diagnose_tokens(nodes: Sequence[_Inspection]) -> Iterator[Diagnosis]:
    are_tokens_shared = any(node.member.health.shares_tokens for node in nodes)
    for node in nodes:
        if error := node.member.health.tokens_error:
            text = f"rejected its token file and still uses the previous tokens: {error}"
            yield Diagnosis(node.url, text, "fix the file; the node reloads it within 5 seconds")
        if are_tokens_shared and not node.member.health.shares_tokens:
            text = "does not share tokens, so `replog tokens` has no effect on this node"
            yield Diagnosis(node.url, text, "set secrets_dir, and restart the node")
        if node.is_open and not _is_local(node.advertised_url or ""):
            text = "authentication is disabled, so anyone who can reach this node has full access"
            advice = f"unless the network is trusted, {_AUTHENTICATION_ADVICE}"
            yield Diagnosis(node.url, text, advice, needs_no_action=True)


def _diagnose_versions(nodes: Sequence[_Inspection], reference: _Inspection) -> Iterator[Diagnosis]:
    expected = reference.member.health.version
    for node in nodes:
        if (version := node.member.health.version) != expected:
            text = f"runs version {version}, but {reference.url} runs version {expected}"
            yield Diagnosis(
                node.url, text, "upgrade all nodes to one version", needs_no_action=True
            )
