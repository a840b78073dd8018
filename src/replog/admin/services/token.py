"""Chooses a service's cluster, and creates, keeps or revokes the service's token."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from replog.admin.nodes.node_client import Endpoints
from replog.admin.nodes.node_reports import decode_report
from replog.admin.nodes.token_requests import (
    CLUSTER_WAIT_S,
    CreatedTokenReport,
    ListedToken,
    TokenListReport,
    portable_ca,
    request_when_ready,
    wait_for_first_membership,
)
from replog.admin.provisioning import service as machine
from replog.admin.services.environment_file import Changes
from replog.admin.services.layout import (
    ClientService,
    ServiceKind,
    find_environment_files,
)
from replog.common.exit_codes import CommandError, ExitCode, fail
from replog.common.printing import print_note
from replog.credentials.shared_tokens import ID_CHARACTERS
from replog.credentials.tokens import Right, Rights, hash_token, parse_roles

OWN_ID_VARIABLE: Final = "OWN_TOKEN_ID"
"""Names the token that was created for this service alone. No other token is ever revoked."""
OWN_MACHINE_VARIABLE: Final = "OWN_TOKEN_MACHINE"
"""Names the machine for which that token was created. No other machine revokes the token."""
MACHINE_ID_FILE: Final = Path("/etc/machine-id")
LOGIN_VARIABLES: Final = ("REPLOG_URL", "REPLOG_TOKEN", "REPLOG_CA")


@dataclass(frozen=True, slots=True)
class _CallerRights:
    rights: list[str]
    read_prefixes: list[str]


@dataclass(frozen=True, slots=True)
class _ExistingConsumer:
    consumer: str
    failed: dict[int, str]
    owner: str | None = None


def token_id(token: str) -> str:
    return hash_token(token).hex()[:ID_CHARACTERS]


class ServiceToken:
    """Acts as this machine's node, or else with REPLOG_TOKEN, or else with the service's token.

    A given token is stored only if it is not an administrator's.
    """

    def __init__(self, service: ClientService) -> None:
        """Fail if the cluster is unreachable, or may be the wrong one. Nothing is changed."""
        self._service = service
        self._stored = service.read_variables()
        self._old_token = self._stored.get("REPLOG_TOKEN", "")
        self._given: Mapping[str, str] = self._stored
        if os.environ.get("REPLOG_TOKEN"):
            self._given = self._stored | dict(os.environ)
        self._endpoints = self._choose_cluster()
        self._rights = self._fetch_rights()
        self._old = self._find_old_token() if self._is_administrator else None
        self._created_id: str | None = None
        urls = self._stored.get("REPLOG_URL")
        if urls and self._old is None and not urls_overlap(urls, self._endpoints.urls):
            fail(
                f"{service.token_file} is for the cluster at {Endpoints(urls).urls[0]}. Check "
                "--instance and the name, or delete the file's REPLOG_URL to move the service",
                ExitCode.USAGE,
            )

    def provide(self, roles: str) -> Changes:
        """Return the variables for a token with these roles, or nothing if the old one will do."""
        if not self._is_administrator:
            return self._take_given(roles)
        consumer = self._fetch_consumer()
        if consumer is not None and consumer.owner not in {None, self._name}:
            roles = "consume,read"  # A token with a prefix can use only its own consumers.
        # The consumer still attempts its failed entries, which may be of its former topics.
        has_failed_entries = consumer is not None and bool(consumer.failed)
        old = self._old
        if old is not None and self._is_old_valid and _covers(parse_roles(old.roles), roles):
            may_narrow = self._is_own and not has_failed_entries
            if not (may_narrow and _differ_only_in_reading(old.roles, roles)):
                # Only the response with a new token names the nodes.
                if not self._stored.get("REPLOG_URL") or self._is_from_other_machine:
                    return self._create(old.roles)
                return {}
        return self._create("consume,read" if has_failed_entries else roles)

    def renew(self) -> Changes:
        """Return the variables for a token with the old one's name, roles and lifetime."""
        if not self._is_administrator:
            if self._given["REPLOG_TOKEN"] == self._old_token:
                fail("this machine has no node: set REPLOG_TOKEN to the new token", ExitCode.USAGE)
            is_relay = self._service.kind is ServiceKind.RELAY
            return self._take_given("append" if is_relay else "consume")
        old = self._old
        if old is None or not old.roles:
            fail(
                "the cluster does not know the old token and its roles: to get a new one, repeat "
                "the service's `replog service add` command",
                ExitCode.NOT_FOUND,
            )
        return self._create(old.roles)

    def discard_new(self) -> None:
        """Revoke the token of a change that was undone."""
        if self._created_id is not None:
            try:
                self._revoke(self._created_id)
            except CommandError as error:  # It must not hide why the change failed.
                print_note(f"warning: {error}")

    def retire_old(self) -> bool:
        """Revoke the old token, unless another program may use it. Return whether it is invalid."""
        if not self._old_token or (self._is_administrator and not self._is_old_valid):
            return True
        old_id = token_id(self._old_token)
        if self._is_administrator and self._is_own and not self._is_copied():
            self._revoke(old_id)
            print_note(f"revoked the old token, {old_id}")
            return True
        command = self._endpoints.suggest("tokens", "revoke", old_id)
        print_note(f"The old token was not revoked. If nothing else uses it, run `{command}`")
        return False

    @property
    def _is_administrator(self) -> bool:
        return Right.ADMIN in self._rights

    @property
    def _is_old_valid(self) -> bool:
        return self._old is not None and not self._old.revoked and not self._old.expired

    @property
    def _is_own(self) -> bool:
        has_own_id = self._stored.get(OWN_ID_VARIABLE) == token_id(self._old_token)
        return has_own_id and not self._is_from_other_machine

    @property
    def _is_from_other_machine(self) -> bool:
        """Whether the file is a copy, so that the first machine may still use the token."""
        if OWN_MACHINE_VARIABLE in self._stored:
            return self._stored[OWN_MACHINE_VARIABLE] != _read_machine_id()
        # A file of 1.11.0 names no machine, but the manual's way of copying it removes the URL.
        return not self._stored.get("REPLOG_URL")

    @property
    def _name(self) -> str:
        """A token's name stays, because it owns the consumer, and entries record it as `by`."""
        return self._old.name if self._old and self._old.name else self._service.name

    def _is_copied(self) -> bool:
        others = set(find_environment_files()) - {self._service.token_file}
        token = self._old_token.encode()
        return any(path.is_file() and token in path.read_bytes() for path in others)

    def _choose_cluster(self) -> Endpoints:
        instance = self._service.instance
        config = machine.node_paths(instance).config
        if config.exists():
            endpoints = Endpoints("", config=str(config))
            # An exported admin.env usually names the first cluster, so --instance overrides it.
            urls = os.environ.get("REPLOG_URL")
            if urls and instance is None and not urls_overlap(urls, endpoints.urls):
                problem = f"REPLOG_URL does not name this machine's node, {endpoints.urls[0]}"
                fail(f"{problem}: unset it, or add --instance", ExitCode.USAGE)
            return endpoints
        if machine.PATHS.config.exists():
            fail(f"--instance: {config} does not exist", ExitCode.USAGE)
        url = self._given.get("REPLOG_URL")
        token = self._given.get("REPLOG_TOKEN")
        if not url or not token:
            fail("this machine has no node: set REPLOG_URL and REPLOG_TOKEN", ExitCode.USAGE)
        return Endpoints(url, token=token, ca=self._given.get("REPLOG_CA"))

    def _fetch_rights(self) -> Rights:
        """Return the caller's rights. A node names the prefixes only for reading."""
        with self._endpoints.connect() as node:
            wait_s = 0.0 if self._endpoints.config is None else CLUSTER_WAIT_S
            response = request_when_ready(node, "GET", "/cluster?self=1&last=0", None, wait_s)
        caller = decode_report(response, _CallerRights)
        rights = {right: ("",) for right in Right if right in caller.rights}
        return rights | {Right.READ: tuple(caller.read_prefixes)}

    def _find_old_token(self) -> ListedToken | None:
        with self._endpoints.connect() as node:
            response = request_when_ready(node, "GET", "/tokens", None, CLUSTER_WAIT_S)
        by_id = {row.id: row for row in decode_report(response, TokenListReport).tokens}
        return by_id.get(token_id(self._old_token))

    def _fetch_consumer(self) -> _ExistingConsumer | None:
        if self._service.kind is not ServiceKind.CONSUMER:
            return None
        with self._endpoints.connect() as node:
            rows = node.fetch("/consumers", list[_ExistingConsumer])
        return next((row for row in rows if row.consumer == self._service.name), None)

    def _take_given(self, roles: str) -> Changes:
        if not _covers(self._rights, roles):
            fail(f"REPLOG_TOKEN needs the roles {roles}, or else admin", ExitCode.USAGE)
        login = self._login(self._given["REPLOG_URL"], self._given["REPLOG_TOKEN"])
        return {name: value for name, value in login.items() if value != self._stored.get(name)}

    def _login(self, urls: str, token: str) -> Changes:
        ca = self._endpoints.ca
        return {
            "REPLOG_URL": urls,
            "REPLOG_TOKEN": token,
            "REPLOG_CA": portable_ca(ca) if ca else None,
        }

    def _create(self, roles: str) -> Changes:
        request = {"name": self._name, "roles": roles}
        old = self._old
        if old is not None and old.expires and old.created:
            lifetime = datetime.fromisoformat(old.expires) - datetime.fromisoformat(old.created)
            request["expires"] = f"{lifetime.total_seconds():.0f}s"
        with self._endpoints.connect() as node:
            if self._endpoints.wants_failover:
                wait_for_first_membership(node)
            response = request_when_ready(node, "POST", "/tokens", request, CLUSTER_WAIT_S)
        created = decode_report(response, CreatedTokenReport)
        self._created_id = token_id(created.token)
        expiry = f", which expires at {created.expires}" if created.expires else ""
        print_note(f"created the token {self._name} with the roles {roles}{expiry}")
        stored_urls = self._stored.get("REPLOG_URL")
        if self._endpoints.config is None:
            login = self._login(self._given["REPLOG_URL"], created.token)
        elif stored_urls and not urls_overlap(stored_urls, created.urls):
            login = {"REPLOG_TOKEN": created.token}  # The service connects through a proxy.
        else:
            login = self._login(",".join(created.urls), created.token)
        ownership = {OWN_ID_VARIABLE: self._created_id, OWN_MACHINE_VARIABLE: _read_machine_id()}
        return {**login, **ownership}

    def _revoke(self, revoked_id: str) -> None:
        advice = f"Run `{self._endpoints.suggest('tokens', 'revoke', revoked_id)}` later"
        try:
            with self._endpoints.connect() as node:
                body = {"name": revoked_id}
                response = request_when_ready(node, "POST", "/tokens/revoke", body, CLUSTER_WAIT_S)
        except CommandError as error:
            fail(f"the unused token {revoked_id} is still valid: {error}. {advice}", error.code)
        if unconfirmed := decode_report(response, TokenListReport).unconfirmed:
            fail(
                f"the unused token {revoked_id} is revoked, but {', '.join(sorted(unconfirmed))} "
                "has not confirmed that. A node copies the change when it reaches the others",
                ExitCode.WRITE_CONCERN_NOT_MET,
            )


def _read_machine_id() -> str:
    """The host name is only a fallback, because DHCP can change it, and machines can share it."""
    try:
        machine_id = MACHINE_ID_FILE.read_text().strip()
    except OSError:
        machine_id = ""
    return machine_id or socket.gethostname()


def urls_overlap(variable: str, urls: list[str]) -> bool:
    return not set(Endpoints(variable).urls).isdisjoint(urls)


def _differ_only_in_reading(old_roles: str, new_roles: str) -> bool:
    """Any other difference is the user's choice, for example because the command appends."""
    difference = set(old_roles.split(",")) ^ set(new_roles.split(","))
    return {role.partition(":")[0] for role in difference} == {Right.READ}


def _covers(rights: Rights, roles: str) -> bool:
    for role in roles.split(","):
        name, _, prefix = role.partition(":")
        if name == Right.READ:
            is_covered = prefix.startswith(rights.get(Right.READ, ()))
        else:
            is_covered = name in rights or Right.APPEND in rights  # `append` includes `consume`.
        if not is_covered:
            return False
    return True
