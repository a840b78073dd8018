"""The commands' connection to a node, and the conversion of its failures to command errors.

All HTTP goes through `replog.client`, which is imported lazily to keep `--help` fast.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Self
from urllib.parse import urlsplit

import replog
from replog.admin.nodes.node_reports import decode_report
from replog.common.command_line import Unquoted, backup_search_advice, shell_command
from replog.common.exit_codes import CommandError, ExitCode, OutcomeUnknownError, fail
from replog.common.printing import print_note
from replog.common.text import mask_url_credentials, printable
from replog.query.topic_filter import TopicFilter
from replog.server.defaults import DEFAULT_URL

if TYPE_CHECKING:
    from replog.admin.nodes.health_report import HealthReport
    from replog.client.errors import FailureKind
    from replog.client.results import Level
    from replog.client.wire import NodeResponse


CONNECT_TIMEOUT_S = 5.0
REQUEST_TIMEOUT_S = 30.0
MASTER_CONFIRM_TIMEOUT_S = 3.0
FALLBACK_PORT_COUNT = 2
FALLBACK_TIMEOUT_S = 2.0

_EXIT_CODE_BY_STATUS = {
    400: ExitCode.USAGE,
    404: ExitCode.NOT_FOUND,
    405: ExitCode.USAGE,
    406: ExitCode.USAGE,
    412: ExitCode.PRECONDITION_FAILED,
    413: ExitCode.USAGE,
    415: ExitCode.USAGE,
    421: ExitCode.USAGE,
    422: ExitCode.USAGE,
}
"""The exit code for each HTTP error status. Other statuses use `ExitCode.ENVIRONMENT`."""


class NodeUnreachableError(CommandError):
    """No node is reachable at the URL.

    Attributes:
        reason: a short description of the failure.
        kind: its category, if a connection was attempted.
        summary: the message without its advice.
    """

    def __init__(self, url: str, reason: str, kind: FailureKind | None = None) -> None:
        self.summary = f"cannot reach a node at {url} ({reason})"
        advice = "Check that the node is running, or select another one with --url"
        if url.startswith(("http://127.0.0.1", "http://localhost")):  # as `replog up` serves
            advice += f". To start a local cluster, run `{shell_command('up', failover='new')}`"
        super().__init__(f"{self.summary}. {advice}", ExitCode.NO_NODE_REACHABLE)
        self.url = url
        self.reason = reason
        self.kind = kind

    def display_message(self) -> str:
        """Return the message, pointing to a reachable secondary of the cluster if there is one."""
        other = find_local_secondary(endpoints := Endpoints(self.url), self.url)
        if other is None:
            return str(self)
        advice = f"`{endpoints.suggest('doctor', at=other.url)}` suggests a fix"
        return f"{self.summary}, but {other.url} in the same cluster responds: {advice}"


class NodeSkippedError(NodeUnreachableError):
    """The node cannot be queried without sending a credential where the user did not send it."""

    def display_message(self) -> str:
        return self.summary


class Endpoints:
    """A command's `--url` or `--config`, through which it reaches nodes and suggests commands.

    A URL's credentials go only to that URL. If all URLs are https, the token is never sent without
    TLS, whatever URLs the nodes advertise.

    Attributes:
        options: all options that the user gave, as `given_options` returns them.
        wants_failover: whether `config` belongs to a node with failover.
        ca: the CA to trust instead of `REPLOG_CA`, if any.
    """

    def __init__(
        self,
        value: str,
        *,
        token: str | None = None,
        ca: str | None = None,
        config: str | None = None,
        options: Mapping[str, object] | None = None,
    ) -> None:
        """`token` and `ca` are as in `replog.Client`. `config` replaces them and the URLs.

        Raises: CommandError.
        """
        self.config = config
        self.options = options or {}
        self.wants_failover = False
        if config is not None:
            from replog.admin.provisioning.node_files import read_node_login

            login = read_node_login(config)
            value = login.url
            token = login.token
            ca = login.ca
            self.wants_failover = login.wants_failover
        self._value = value
        self.ca = ca
        self._token = os.environ.get("REPLOG_TOKEN", "") if token is None else token

    @cached_property
    def _with_credentials(self) -> dict[str, str]:
        """Parsed on first use, because `get --backup` must work whatever REPLOG_URL contains."""
        from replog.client.arguments.urls import normalize_url, normalize_urls, split_urls

        urls = split_urls(self._value.strip())
        for url in urls:
            if normalize_url(url) is None:
                text = f'--url: got "{printable(mask_url_credentials(url))}"'
                fail(f"{text}, expected a URL such as {DEFAULT_URL}", ExitCode.USAGE)
        return {normalize_urls(url)[0]: url for url in urls}

    @property
    def urls(self) -> list[str]:
        """The given URLs, without credentials. Raises: CommandError."""
        return list(self._with_credentials)

    @property
    def masked_urls(self) -> list[str]:
        """The given URLs, even malformed ones, with placeholders for their credentials."""
        from replog.client.arguments.urls import split_urls

        return [mask_url_credentials(url.rstrip("/")) for url in split_urls(self._value.strip())]

    @property
    def is_node_selected(self) -> bool:
        """Whether --url names exactly one node, whose view then replaces the master's."""
        return "url" in self.options and len(self.urls) == 1

    @property
    def read_level(self) -> Level | None:
        """The `level` of a read: a selected node's own copy, or else the client's default."""
        return "committed" if self.is_node_selected else None

    def suggest(
        self, name: str, *arguments: object, at: str | None = None, **options: object
    ) -> str:
        """Return a shell command that connects as this one did, and shows no credentials.

        `at` is the node to try first, unless `--config` decides that. It replaces a single URL.
        It is ignored if the command would lack a login there, or send the token without TLS.
        """
        if (
            at
            and at not in self.urls
            and (self.has_only_url_credentials or self._exposes_token(at))
        ):
            at = None
        given = {url: mask_url_credentials(text) for url, text in self._with_credentials.items()}
        others = self.urls if at is None or len(given) > 1 else []
        urls = dict.fromkeys(others if at is None else [at, *others])
        value: str | None = ",".join(given.get(url, url).rstrip("/") for url in urls)
        variable = os.environ.get("REPLOG_URL") or DEFAULT_URL
        if self.config is not None or value == variable == DEFAULT_URL:
            value = None
        elif self._value == variable and given != self._with_credentials and at in {None, *given}:
            value = Unquoted('"$REPLOG_URL"')  # Unlike a masked URL, this runs as it is.
        return shell_command(name, *arguments, **options | {"url": value, "config": self.config})

    def repeat(
        self, name: str, *arguments: object, at: str | None = None, **changes: object
    ) -> str:
        """Like `suggest`, but also keep the user's options. A change to None removes one."""
        kept = {key: value for key, value in self.options.items() if key not in changes}
        return self.suggest(name, *arguments, at=at, **changes, **kept)

    def connect(self) -> NodeClient:
        """Return a client for the best given node. Its `client` falls back to the other ones."""
        return NodeClient(self, [first_reachable(self), *self.urls], CONNECT_TIMEOUT_S)

    def connect_to_cluster(self) -> NodeClient:
        """Like `connect`, but if a local cluster with failover has lost that node, use another.

        A client discovers the other nodes from the first one that responds, so it cannot get past
        a stopped or paused node of `replog up` by itself. The switch is reported on stderr.
        """
        responding_url = _best_url(self) if len(self.urls) > 1 else None
        url = responding_url or self.urls[0]
        node = NodeClient(self, [url, *self.urls], CONNECT_TIMEOUT_S)
        may_guess_ports = not self.has_token and bool(local_secondary_urls(url))
        if responding_url or not may_guess_ports or node.discover_members():
            return node
        other = find_local_secondary(self, url)
        if other is None or other.voting is None:
            return node
        node.client.close()
        print_note(f"{url} is unreachable: continuing with {other.url}")
        return NodeClient(self, [other.url, *self.urls], CONNECT_TIMEOUT_S)

    def query[T](self, query: Callable[[NodeClient], T]) -> T:
        """Run `query` at a given node, or at a secondary if a local cluster's master is stopped.

        The fallback is reported on stderr.
        """
        node = self.connect()
        try:
            with node:
                return query(node)
        except NodeUnreachableError, OutcomeUnknownError:
            other = find_local_secondary(self, node.url)
            if other is None:
                raise
        print_note(f"{node.url} is unreachable: showing the view of {other.url}")
        with self.node(other.url) as node:
            return query(node)

    def node(self, url: str, timeout_s: float = CONNECT_TIMEOUT_S) -> NodeClient:
        """Return a client for one node, whether the user or a node has named it."""
        return NodeClient(self, [url], timeout_s)

    @property
    def has_token(self) -> bool:
        return bool(self._token)

    @property
    def has_only_url_credentials(self) -> bool:
        """Whether the user has logged in, but not for the nodes that the command discovers."""
        logins = (urlsplit(url).username for url in self._with_credentials.values())
        return not self._token and any(login is not None for login in logins)

    def _exposes_token(self, url: str) -> bool:
        is_encrypted = all(given.startswith("https:") for given in self.urls)
        return self.has_token and is_encrypted and not url.startswith("https:")

    def anonymous(self) -> Endpoints:
        """Return the same endpoints without any credentials."""
        return Endpoints(",".join(self.urls), token="", ca=self.ca)

    def create_client(
        self,
        *urls: str,
        timeout_s: float = CONNECT_TIMEOUT_S,
        on_retry: Callable[[replog.ClientError], object] | None = None,
    ) -> replog.Client:
        """Return a client that does not retry, and starts at the first URL.

        Raises:
            NodeSkippedError: the token would travel to that URL without TLS.
        """
        if self._exposes_token(urls[0]):
            raise NodeSkippedError(urls[0], "--url is https, so the token is not sent without TLS")
        try:
            client = replog.Client(
                [self._with_credentials.get(url, url) for url in urls],
                retry_for=0,
                connect_timeout=timeout_s,
                on_retry=on_retry,
                token=self._token,
                ca=self.ca,
            )
        except ValueError as error:  # The token is malformed.
            fail(str(error), ExitCode.USAGE)
        client.calls.nodes.record_read_success(client.urls[0])
        return client

    def create_async_client(
        self, *, on_retry: Callable[[replog.ClientError], object]
    ) -> replog.AsyncClient:
        """Return a client that retries at all given nodes. Raises: CommandError."""
        urls = list(self._with_credentials.values())
        try:
            return replog.AsyncClient(urls, on_retry=on_retry, token=self._token, ca=self.ca)
        except ValueError as error:  # The token is malformed.
            fail(str(error), ExitCode.USAGE)


class NodeClient:
    """A connection to a node that reports failures immediately instead of retrying.

    A client error that leaves the `with` block is converted to a `CommandError`.

    Attributes:
        client: starts at this node, and discovers the others from it.
        on_retry: called once with the error, the next time that a call of `client` retries.
    """

    def __init__(self, endpoints: Endpoints, urls: list[str], timeout_s: float) -> None:
        self.endpoints = endpoints
        self._timeout_s = timeout_s
        self.on_retry: Callable[[replog.ClientError], object] | None = None
        self.client = endpoints.create_client(
            *urls, timeout_s=timeout_s, on_retry=self._report_retry
        )
        self.url = self.client.urls[0]

    def _report_retry(self, error: replog.ClientError) -> None:
        callback = self.on_retry
        self.on_retry = None
        if callback is not None:
            callback(error)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.client.close()
        if isinstance(error, replog.ClientError):
            raise self.to_command_error(error) from error

    def suggest(self, name: str, *arguments: object, **options: object) -> str:
        """Like `Endpoints.suggest`, for a command that starts at this node."""
        return self.endpoints.suggest(name, *arguments, at=self.url, **options)

    def request(
        self,
        method: str,
        path: str,
        *,
        accept: str | None = None,
        range_: str | None = None,
        body: object = None,
        within_s: float | None = REQUEST_TIMEOUT_S,
    ) -> NodeResponse:
        """Send one request, with `body` as JSON, and return the successful response.

        Raises:
            OutcomeUnknownError: the connection was lost before the response arrived.
            CommandError: the request was refused, or no node was reachable.
        """
        from replog.client.clients import run_blocking
        from replog.client.retries.responses import RetryLater, classify_response
        from replog.client.wire import JSON, NodeRequest, NodeResponse, Request

        headers = [] if accept is None else [("Accept", accept)]
        headers += [] if range_ is None else [("Range", range_)]
        content = None if body is None else json.dumps(body).encode()
        headers += [] if body is None else [("Content-Type", JSON)]
        request = Request(method, path, tuple(headers), content)
        call = NodeRequest(self.url, request, within_s, is_sent_once=True)
        response = run_blocking(self.client.connections.fetch(call))
        outcome = classify_response(response)
        if isinstance(outcome, NodeResponse):
            return outcome
        if (
            isinstance(outcome, RetryLater)
            and outcome.may_be_stored
            and not isinstance(response, NodeResponse)
        ):
            text = f"the connection to {self.url} was lost ({response.reason})"
            raise OutcomeUnknownError(f"{text}: try again in a moment", ExitCode.NO_NODE_REACHABLE)
        raise self.to_command_error(outcome.error) from outcome.error

    def fetch[T](self, path: str, body_type: type[T], *, within_s: float = REQUEST_TIMEOUT_S) -> T:
        """Return the decoded response to a GET request. Raises: CommandError."""
        return decode_report(self.request("GET", path, within_s=within_s), body_type)

    def health(self, *, within_s: float | None = None) -> HealthReport:
        """Return the node's health. Raises: CommandError."""
        from msgspec.structs import replace

        from replog.admin.nodes.health_report import HealthReport
        from replog.client.wire import decode_status

        response = self.request("GET", "/health", within_s=within_s or self._timeout_s)
        report = decode_report(response, HealthReport)
        key_window = decode_status(response).key_window
        return replace(report, url=response.url, key_window=key_window, body=response.body)

    def discover_members(self) -> bool:
        """Tell `client` this node's health, and so the other nodes. Return whether it responds."""
        from replog.client.wire import decode_status

        nodes = self.client.calls.nodes
        try:
            response = self.request("GET", "/health", within_s=FALLBACK_TIMEOUT_S)
            nodes.record_members(decode_status(response))
        except NodeUnreachableError, OutcomeUnknownError:
            return False
        except CommandError, replog.ClientError:
            return True  # The command's own request reports the problem.
        nodes.offer_health(response, self.client.connections.clock())
        return True

    def confirm_up_to_date(self, topic: TopicFilter | None = None) -> None:
        """Let the master confirm that the node has every committed entry. Raises: CommandError.

        Args:
            topic: one that the token may read, if it may not read all.
        """
        from replog.client.wire import path_with_query

        path = path_with_query(
            "/logs",
            {
                "limit": 0,
                "level": "master",
                "timeout": MASTER_CONFIRM_TIMEOUT_S,
                "topic": topic,
            },
        )
        self.request("GET", path)

    def is_up_to_date(self, topic: TopicFilter | None = None) -> bool:
        """Like `confirm_up_to_date`, but return False if the node responds with an error."""
        try:
            self.confirm_up_to_date(topic)
        except NodeUnreachableError, OutcomeUnknownError:
            raise
        except CommandError:
            return False
        return True

    def move_to_up_to_date_node(self, topic: TopicFilter | None) -> bool:
        """Move to the first given node that the master confirms. Return whether there is one."""
        for url in dict.fromkeys(self.client.urls):
            with suppress(CommandError), self.endpoints.node(url) as node:
                node.confirm_up_to_date(topic)
                self.url = url
                self.client.calls.nodes.record_read_success(url)
                return True
        return False

    def available_ids(self, topic: TopicFilter | None = None) -> range:
        """Return the range of committed ids that the node can serve, across all topics.

        If the token is limited to some topics, `topic` must be one of them.
        """
        from replog.client.wire import parse_committed_id, parse_log_start_id, path_with_query

        path = (
            "/logs?limit=0"
            if topic is None
            else path_with_query("/logs", {"last": 0, "topic": topic})
        )
        # A HEAD request would return errors without their details.
        response = self.request("GET", path)
        return range(parse_log_start_id(response), parse_committed_id(response) + 1)

    def patterns_without_entries(self, topic: TopicFilter | None) -> TopicFilter | None:
        """Return those of several patterns that no entry has. The others' entries hide a typo."""
        if topic is None or len(topic.patterns) == 1:
            return None
        level = self.endpoints.read_level
        unused = [
            pattern
            for pattern in topic.patterns
            if not any(self.client.read(last=1, topic=str(pattern), level=level))
        ]
        return topic.of(*unused) if unused else None

    def to_command_error(self, error: replog.ClientError, **selection: object) -> CommandError:
        """Convert a client error to a message and an exit code.

        `selection` has further options for the backup search that is suggested after a trim.
        """
        if isinstance(error, replog.ProblemError):
            problem = error.problem
            opening = problem.detail.lower().removeprefix("the ")
            is_repeated = opening.startswith(problem.title.lower().removeprefix("the "))
            title = "" if is_repeated else f"{problem.title}: "
            code = _EXIT_CODE_BY_STATUS.get(problem.status, ExitCode.ENVIRONMENT)
            is_trimmed = isinstance(error, replog.TrimmedError)
            options = {**selection, **self.endpoints.options}
            advice = f". {backup_search_advice(options)}" if is_trimmed else ""
            return CommandError(f"{title}{problem.detail} (HTTP {problem.status}){advice}", code)
        if isinstance(error, replog.UnreachableError) and error.reason is not None:
            return NodeUnreachableError(error.url or self.url, error.reason, error.kind)
        return CommandError(str(error), ExitCode.ENVIRONMENT)


# --- choosing a node ----------------------------------------------------------------------------


def first_reachable(endpoints: Endpoints) -> str:
    """Return the first of the given URLs whose node responds, or else one to report."""
    urls = endpoints.urls
    return urls[0] if len(urls) == 1 else _best_url(endpoints) or urls[0]


def _best_url(endpoints: Endpoints) -> str | None:
    """Return the first of the given URLs whose node responds, if any does.

    A secondary that is not healthy is used only if no other node responds, and an empty one last.
    """
    unhealthy: dict[str, replog.NodeStatus] = {}
    refusing_urls = []
    for url in endpoints.urls:
        try:
            with endpoints.node(url, FALLBACK_TIMEOUT_S) as node:
                health = node.health()
        except CommandError as error:
            if isinstance(error.__cause__, replog.NotAllowedError):
                refusing_urls.append(url)
        else:
            if health.role == "master" or (health.status == "ok" and not health.reasons):
                return url
            unhealthy[url] = health
    if unhealthy:
        return min(
            unhealthy, key=lambda url: (unhealthy[url].log_id is None, bool(unhealthy[url].reasons))
        )
    # A refused token is the real cause, and must not be hidden by another node that is down.
    return next(iter(refusing_urls), None)


def find_local_secondary(endpoints: Endpoints, master: str) -> replog.NodeStatus | None:
    """Return a reachable secondary, if `master` is the first node of a `replog up` cluster.

    Safety: the ports are guessed, and any program there can claim to be a member. A command with a
    token therefore does not try them. A `replog up` cluster needs no token.
    """
    if endpoints.has_token:
        return None
    for url in local_secondary_urls(master):
        with suppress(CommandError), endpoints.anonymous().node(url, FALLBACK_TIMEOUT_S) as node:
            health = node.health()
            known_urls = (
                last_known_master_url(health),
                *health.members,
                *(secondary.url for secondary in health.secondaries),
            )
            if master.replace("localhost", "127.0.0.1") in known_urls:
                return health
    return None


def local_secondary_urls(url: str) -> list[str]:
    """Return the URLs that `replog up` gives the first secondaries of a master at `url`."""
    parts = urlsplit(url)
    if parts.hostname not in {"127.0.0.1", "localhost"} or parts.port is None:
        return []
    ports = range(parts.port + 1, min(parts.port + FALLBACK_PORT_COUNT, 65535) + 1)
    return [f"http://127.0.0.1:{port}" for port in ports]


def last_known_master_url(health: replog.NodeStatus) -> str | None:
    """Return the URL of a secondary's current or last known master."""
    if health.master is not None and health.master.url is not None:
        return health.master.url
    return health.members[0] if health.members else None
