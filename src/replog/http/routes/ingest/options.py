"""The options in the query of an ingestion request: `split`, `header` and `dedupe`."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Final

from replog.http.api_schema import Parameter
from replog.http.bodies.json_body import quote_for_error
from replog.http.problems import parameter_error
from replog.http.routes.ingest.splitting import LEVELS_MAX
from replog.query.condition_parser import ConditionError, parse_conditions

log = logging.getLogger("replog.http")

DEDUPE_BY_BODY: Final = "body"
WARNING_INTERVAL_S: Final = 60.0
WARNINGS_PER_INTERVAL_MAX: Final = 10

_KEY_CHARACTER: Final = r'[^."\\\x00-\x1f]'
_PATH_PATTERN: Final = rf"{_KEY_CHARACTER}*(\.{_KEY_CHARACTER}*){{0,{LEVELS_MAX - 1}}}"
_HEADER_NAME_PATTERN: Final = r"[0-9A-Za-z!#$%&'*+.^_`|~-]+"
"""RFC 9110, section 5.1."""

_CREDENTIAL_NAME: Final = re.compile(
    r"authorization|authentication|cookie|secret|passw(or)?d|passphrase|credential|bearer|jwt"
    r"|(?<!idempotency.)token|(auth|session|session.?id)$"
    r"|(api|access|auth|app|application|client|license|master|private|shared|subscription).?key"
)
"""Matches the headers of HTTP that carry credentials, and the usual names of senders' own ones."""


def _parse_header_name(parameter: str, text: str) -> str | None:
    """Return the name in lower case, or None if it is invalid.

    Raises:
        HttpError: bad-parameter, if the header carries credentials. Every reader of the topic would
            see them, and the log cannot be edited.
    """
    if not re.fullmatch(_HEADER_NAME_PATTERN, text):
        return None
    if _CREDENTIAL_NAME.search(name := text.lower()):
        detail = (
            f"The parameter {parameter} names the header {quote_for_error(text)}, which may carry "
            "credentials. Remove it from the URL."
        )
        raise parameter_error(detail, parameter=parameter)
    return name


SPLIT_PARAMETER: Final = Parameter(
    "split",
    "The path of a JSON array, as in `where`, such as `data.events`. Each element of that array is "
    "stored as one entry, and the other fields of the object are dropped.",
    {"type": "string", "minLength": 1, "pattern": f"^{_PATH_PATTERN}$"},
    lambda text: text if text and re.fullmatch(_PATH_PATTERN, text) else None,
    f"the path of a JSON field, such as data.events, with at most {LEVELS_MAX} levels and without "
    "quotes or backslashes",
)
HEADER_PARAMETER: Final = Parameter(
    "header",
    "The name of a request header to store in the field `_headers` of each entry. A record that is "
    "not a JSON object is then stored in the field `message` of one. A header that carries "
    "credentials is refused.",
    {"type": "array", "items": {"type": "string", "pattern": f"^{_HEADER_NAME_PATTERN}$"}},
    partial(_parse_header_name, "header"),
    "the name of one header, such as X-Event-Type. Give the parameter once for each header",
    is_repeatable=True,
)
DEDUPE_PARAMETER: Final = Parameter(
    "dedupe",
    "With `body`, requests with identical bodies are stored only once. The value may also be the "
    "name of a header that holds a delivery id, such as `svix-id`, although the schema cannot list "
    "those. Requests are then stored once if that id and their bodies are identical. A header that "
    "carries credentials is refused.",
    # Generated clients have a type for this enumeration, and would not compile without it.
    {"type": "string", "enum": [DEDUPE_BY_BODY]},
    partial(_parse_header_name, "dedupe"),
    f"{DEDUPE_BY_BODY} or the name of one header, such as X-Delivery-Id",
)
TIMEOUT_PARAMETER: Final = Parameter(
    "timeout",
    "This parameter is ignored. It is accepted because kube-apiserver adds it.",
    {"type": "string"},
    str,
)


@dataclass(frozen=True, slots=True)
class NamedHeader:
    """A header that the URL names. `value` is None if the request does not have it."""

    name: str
    value: bytes | None

    @classmethod
    def find(cls, name: str, headers: Iterable[tuple[bytes, bytes]]) -> NamedHeader:
        """Join the values of a repeated header, as a proxy may (RFC 9110, section 5.3)."""
        key = name.encode()
        values = [value for other, value in headers if other == key]
        return cls(name, b", ".join(values) if values else None)


class OptionWarnings:
    """Logs a bounded number of warnings about options that seem to have no effect.

    Such a request is stored all the same, because its sender would drop it after a refusal.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._interval_ends_at = clock()
        self._logged: set[tuple[str, str]] = set()
        """The topic and text of each warning in the current interval."""

    def check(self, topic: str, split: str | None, id_header: NamedHeader | None) -> None:
        if id_header is not None and not id_header.value:
            self._warn(
                topic,
                f"a request lacks the header {quote_for_error(id_header.name)}, which dedupe "
                "names, so its retries may be stored again",
            )
        if split is not None and not _is_valid_path(split):
            self._warn(
                topic,
                f"split is {quote_for_error(split)}, which matches only keys of exactly that "
                "spelling. A path consists of keys and dots, such as data.events",
            )

    def _warn(self, topic: str, text: str) -> None:
        if (now := self._clock()) >= self._interval_ends_at:
            self._interval_ends_at = now + WARNING_INTERVAL_S
            self._logged.clear()
        if (topic, text) not in self._logged and len(self._logged) < WARNINGS_PER_INTERVAL_MAX:
            self._logged.add((topic, text))
            log.warning("ingestion into topic %s: %s", topic, text)


@lru_cache(maxsize=32)
def _is_valid_path(path: str) -> bool:
    """Return whether `where` accepts `path`. It refuses query languages, as in `$.events[*]`."""
    try:
        parse_conditions([f"{path}^="])
    except ConditionError:
        return False
    return True
