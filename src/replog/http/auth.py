"""Which right each route asks for, and whether a request has it.

NETWORK. A head is judged once, and remembered with that: see `heads.Heads`.
"""

from __future__ import annotations

import logging
import re
from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping
from ipaddress import ip_address
from time import monotonic
from typing import Final
from urllib.parse import parse_qsl, unquote

from replog.http.json_body import quoted
from replog.http.problems import PROBLEMS, Problem, ProblemError, refusal
from replog.http.responses import BELOW_LOGS, CONSUMERS_PATH, LOGS_PATH
from replog.http.routes.segments import SEGMENTS_PATH
from replog.http.routes.topics import TOPICS_PATH
from replog.http.server.parser import WHOLE_SERVER, RequestHead
from replog.tokens import ANYBODY, Holder, Right, TokensFile
from replog.transport.connection import LINK_PATH

log = logging.getLogger("replog.http")

LOGGED_EVERY_S: Final = 60.0
LOGGED_ADDRESSES_MAX: Final = 1000
"""In that time; a stranger may have any number of them."""

OPEN_PATHS = frozenset({"/livez", "/readyz", "/docs", "/openapi.json", "/problems", "/console"})
"""Probes, and what is the same at every node. The console asks its user for a token."""

_READS = frozenset({"GET", "HEAD", "OPTIONS"})

_WITH_TOPIC = frozenset({LOGS_PATH, f"{BELOW_LOGS}stream"})
"""What a token reads that is for some topics alone, if the query names one of them."""

PASSED_ON: Final = (b"replog-passed-on", b"1")
AUTHOR: Final = b"replog-by"
"""Who sent an append to the node that passes it on, percent-encoded; nodes alone may say so."""


def right_for(method: str, path: str) -> Right | None:
    """Return what a request asks for; None where everybody may send it."""
    if path == WHOLE_SERVER:
        return None
    top = "/" + path.split("/", 2)[1]
    if top in OPEN_PATHS:
        return None
    if path == LINK_PATH:
        return Right.NODE
    if path == LOGS_PATH or path.startswith(BELOW_LOGS):
        is_read = method in _READS and not path.endswith("/acks")
        return Right.READ if is_read else Right.APPEND
    if top in {SEGMENTS_PATH, TOPICS_PATH}:
        return Right.READ
    if method in _READS:
        return Right.MONITOR
    return Right.APPEND if top == CONSUMERS_PATH else Right.ADMIN


class TokenRefusedError(ProblemError):
    """A request showed a token that is not good for it.

    Attributes:
        reason: why, without the token.
    """

    def __init__(self, problem: Problem, reason: str) -> None:
        super().__init__(problem)
        self.reason = reason


class Access:
    """Judges requests by the tokens that count now.

    Attributes:
        version: another one once other tokens count.
        names: under which browsers may ask where no token is wanted; None is any. A foreign page
            can let its name point to this machine (DNS rebinding), and reads what that answers.
    """

    def __init__(self, file: TokensFile | None = None) -> None:
        """Without a file everybody may do everything."""
        self._file = file
        self.names: frozenset[str] | None = None
        self._logged: dict[str, float] = {}
        """When a refused token was last logged, by address, the oldest first."""
        self.version = 0

    @property
    def is_open(self) -> bool:
        """Whether a request needs no token."""
        return self._file is None or self._file.tokens.is_open

    @property
    def node_token(self) -> str | None:
        """What this node shows to others."""
        return None if self._file is None else self._file.tokens.node_token

    @property
    def tokens_error(self) -> str | None:
        """Why the token file was rejected when it was last read."""
        return None if self._file is None else self._file.error or None

    def look(self) -> None:
        """Let the tokens count that are in the file now."""
        if self._file is not None:
            self.version += self._file.look()

    def holder(self, fields: Mapping[bytes, bytes]) -> Holder:
        """Return who sent a request with these headers, or passed it on."""
        return ANYBODY if self._file is None else self._file.tokens.holder_of(_shown_in(fields))

    def author(self, fields: Mapping[bytes, bytes]) -> Holder:
        """Return who appends by a request with these headers.

        A node that passes an append on says who sent it, and has judged that itself.
        """
        holder = self.holder(fields)
        if PASSED_ON[0] in fields and Right.NODE in holder.rights:
            name = unquote(fields.get(AUTHOR, b"").decode("latin-1"))
            return Holder(name or None, holder.rights)
        return holder

    def is_known(self, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Whether a request shows a token that counts, or needs none."""
        return bool(self.holder(dict(headers)).rights)

    def allows(self, head: RequestHead) -> bool:
        right = right_for(head.method, head.path)
        if right is None or self._file is None:
            return True
        holder = self.holder(head.fields)
        if right is Right.READ:
            return holder.may(right, _topic_in(head.query) if head.path in _WITH_TOPIC else None)
        return right in holder.rights  # which topics are appended to stands in the body, too

    def check(self, head: RequestHead) -> None:
        """Refuse a request that has not the right for its route.

        Raises:
            ProblemError: unauthorized, forbidden, foreign-name.
        """
        if self.names is not None and self.is_open and not _is_asked_by(self.names, head.fields):
            raise refusal(
                "foreign-name",
                "A browser asked under a name that is not this node's. Use http://127.0.0.1 with "
                "its port. Where the name is right, start the node with --tokens, or with the name "
                "in --advertise-url.",
            )
        if self.allows(head):
            return
        holder = self.holder(head.fields)
        if holder.rights:
            right = right_for(head.method, head.path)
            assert right is not None
            raise refused_for(holder, right)
        is_page = head.path == "/"
        scheme = b"Basic" if is_page else b"Bearer"  # a browser asks its user for the former
        is_shown = _shown_in(head.fields) is not None
        unknown = "This token is unknown here; a new one counts after 5 s. " if is_shown else ""
        problem = Problem(
            PROBLEMS["unauthorized"],
            f"{unknown}Send a token that counts here, as `Authorization: Bearer TOKEN`, or as the "
            "password: curl -u :TOKEN. `replog` and its Python client take REPLOG_TOKEN.",
            headers=((b"www-authenticate", scheme + b' realm="replog"'),),
        )
        if not is_shown:
            raise ProblemError(problem)
        raise TokenRefusedError(problem, "it is unknown")

    def log_refused(self, error: TokenRefusedError, address: str) -> None:
        """Log a refused token, once a minute for each address."""
        now = monotonic()
        while self._logged and next(iter(self._logged.values())) <= now - LOGGED_EVERY_S:
            del self._logged[next(iter(self._logged))]
        if address not in self._logged and len(self._logged) < LOGGED_ADDRESSES_MAX:
            self._logged[address] = now
            log.warning("refused a token that %s showed: %s", address, error.reason)


_PORT: Final = re.compile(rb":[0-9]*$")
_OF_BROWSERS: Final = frozenset({b"accept-language", b"origin", b"sec-fetch-site"})
"""Headers that browsers send. A page can change the first one, and leave out none."""


def _is_asked_by(names: Collection[str], fields: Mapping[bytes, bytes]) -> bool:
    """Return whether a request names one of `names`, or an address, or comes from no browser."""
    if _OF_BROWSERS.isdisjoint(fields):
        return True
    name = _PORT.sub(b"", fields.get(b"host", b"")).strip(b"[].").decode("latin-1").lower()
    try:
        ip_address(name)
    except ValueError:
        return name in names or name.endswith(".localhost")
    return True


def refused_for(holder: Holder, right: Right) -> TokenRefusedError:
    """Return that a token is not good for what was asked with it."""
    detail = f"The token has not the role {right}, which this asks for."
    if right in holder.rights:
        topics = " or ".join(map(quoted, holder.rights[right]))
        detail = f"The token may {right} only with a topic that begins with {topics}."
    problem = Problem(PROBLEMS["forbidden"], detail, {"role": right.value})
    return TokenRefusedError(problem, f"it has not the role {right} for this")


def _topic_in(query: bytes) -> str | None:
    """Return the topic that a query names once; the route refuses what is wrong with it."""
    try:
        names = [value for name, value in parse_qsl(query.decode("ascii")) if name == "topic"]
    except ValueError:
        return None
    return names[0] if len(names) == 1 else None


def _shown_in(fields: Mapping[bytes, bytes]) -> str | None:
    """Return the token in the header Authorization (RFC 6750, section 2.1; RFC 7617)."""
    scheme, _, given = fields.get(b"authorization", b"").partition(b" ")
    try:
        if scheme.lower() == b"basic":
            return b64decode(given, validate=True).decode().partition(":")[2]
        return given.strip().decode() if scheme.lower() == b"bearer" else None
    except ValueError:
        return None
