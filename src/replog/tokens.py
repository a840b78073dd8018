"""Who may do what: the tokens, in one file that is the same on all nodes.

SHELL. A line is `NAME ROLES SECRET`, where SECRET is a token, or `sha256:` and the hash of one. The
roles `read` and `append` may be for topics alone that begin in a certain way: `append:order-`. The
word `open` alone admits everyone as well, while the file is on its way to all nodes.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from replog.core.errors import ConfigurationError

log = logging.getLogger("replog.http")

TOKEN_CHARACTERS_MIN = 16
"""Less can be guessed."""

_HASHED = "sha256:"
_HASH = re.compile(r"[0-9a-f]{64}")


class Right(StrEnum):
    """What a token is good for."""

    READ = "read"
    """Entries, streams and the console."""
    APPEND = "append"
    """Appends and their receipts."""
    MONITOR = "monitor"
    """How the nodes are; every token may know that."""
    ADMIN = "admin"
    """All of that, and what changes the cluster."""
    NODE = "node"
    """The link between nodes, and what they ask each other."""


ALL = frozenset(Right)

_IMPLIED = {
    Right.ADMIN: frozenset({Right.READ, Right.APPEND, Right.MONITOR, Right.ADMIN}),
    Right.NODE: ALL,  # over its link a node gets and changes everything anyway
}

_OF_TOPICS = {Right.READ, Right.APPEND}

Rights = Mapping[Right, tuple[str, ...]]
"""Each right with the beginnings of the topics that it is for; "" is every entry."""


@dataclass(frozen=True, slots=True)
class Holder:
    """Who shows a token, and what he may do.

    Attributes:
        name: None where he is not known.
    """

    name: str | None
    rights: Rights

    def may(self, right: Right, topic: str | None) -> bool:
        """Return whether the right is for entries of `topic`; None is all, or one without."""
        return (topic or "").startswith(self.rights.get(right, ()))


ANYBODY = Holder(None, dict.fromkeys(Right, ("",)))
_STRANGER = Holder(None, {})


@dataclass(frozen=True, slots=True)
class Tokens:
    """The content of the file.

    Attributes:
        holders: by the hash of the token.
        node_token: the one that this node shows to others: the first that is good for that.
        is_open: whoever shows no token may do everything, too.
    """

    holders: Mapping[bytes, Holder]
    node_token: str | None = None
    is_open: bool = False

    def holder_of(self, token: str | None) -> Holder:
        """Return who shows `token`; he may do nothing where it is unknown."""
        holder = _STRANGER if token is None else self.holders.get(_hash(token), _STRANGER)
        return Holder(holder.name, ANYBODY.rights) if self.is_open else holder


def _hash(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def parse_tokens(data: bytes, *, path: str) -> Tokens:
    """Return what a file says.

    Raises:
        ConfigurationError: it names the line and not its content, which may be a secret.
    """
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ConfigurationError(
            f"{path}: is no text in UTF-8: save it with that encoding"
        ) from error
    holders: dict[bytes, Holder] = {}
    node_token, is_open = None, False
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        if words == ["open"]:
            is_open = True
            continue
        fault, given, secret = _parse_line(words)
        if fault:
            raise ConfigurationError(f"{path}, line {number}: {fault}")
        if Right.NODE in given:
            node_token = node_token or secret
        digest = (
            bytes.fromhex(secret.removeprefix(_HASHED)) if _is_hashed(secret) else _hash(secret)
        )
        before = holders.get(digest, Holder(words[0], {}))
        both = {right: (*before.rights.get(right, ()), *given.get(right, ())) for right in ALL}
        holders[digest] = Holder(before.name, {right: its for right, its in both.items() if its})
    if not holders and not is_open:
        raise ConfigurationError(
            f"{path}: has no token; add one with: replog token {path} NAME ROLES"
        )
    return Tokens(holders, node_token, is_open)


def _is_hashed(secret: str) -> bool:
    return secret.startswith(_HASHED)


def _parse_line(words: list[str]) -> tuple[str, Rights, str]:
    """Return what is wrong, "" for nothing, then the rights and the secret."""
    if len(words) != 3:
        return "expected NAME ROLES SECRET, with blanks between them, or open", {}, ""
    _, roles, secret = words
    try:
        given = rights_in(roles)
    except ValueError as error:
        return str(error), {}, ""
    if not _is_hashed(secret):
        is_short = len(secret) < TOKEN_CHARACTERS_MIN
        fault = f"the token has less than {TOKEN_CHARACTERS_MIN} characters" if is_short else ""
    elif not _HASH.fullmatch(secret.removeprefix(_HASHED)):
        fault = f"{_HASHED} is followed by 64 small hexadecimal digits"
    else:
        fault = (
            "a node shows its token to others: give that, not its hash"
            if Right.NODE in given
            else ""
        )
    return fault, given, secret


def rights_in(roles: str) -> Rights:
    """Return what roles like `read,append:order-` may do.

    Raises:
        ValueError: one is none.
    """
    rights: dict[Right, tuple[str, ...]] = {}
    for role in roles.split(","):
        name, colon, topics = role.partition(":")
        if name not in set(Right):
            raise ValueError(f"the roles are some of {', '.join(Right)}, with commas and no blanks")
        if colon and (name not in _OF_TOPICS or not topics or "*" in topics):
            raise ValueError("read and append alone may name how topics begin: append:order-")
        for right in _IMPLIED.get(Right(name), {Right(name), Right.MONITOR}):
            begins = topics if right == name else ""
            rights[right] = (*rights.get(right, ()), begins)
    return rights


class TokensFile:
    """The file, which counts without a restart.

    Attributes:
        tokens: the last good content.
        error: why the current content was rejected, or "".
    """

    def __init__(self, path: str) -> None:
        """Read it. Raises: ConfigurationError."""
        self._path = path
        self._data = self._read()
        self.error = ""
        self.tokens = parse_tokens(self._data, path=path)

    def _read(self) -> bytes:
        try:
            with open(self._path, "rb") as stream:  # behind whatever link it stands now
                return stream.read()
        except OSError as error:
            raise ConfigurationError(f"{self._path}: cannot be read: {error.strerror}") from error

    def look(self) -> bool:
        """Read it again; return whether other tokens count now.

        A faulty file changes nothing, and is logged once.
        """
        try:
            data = self._read()
            tokens = self.tokens if data == self._data else parse_tokens(data, path=self._path)
        except ConfigurationError as error:
            self._say(str(error))
            return False
        has_changed = tokens != self.tokens
        self._data, self.error, self.tokens = data, "", tokens
        if has_changed:
            log.warning("%s was changed: its tokens count from now on", self._path)
        return has_changed

    def _say(self, fault: str) -> None:
        if fault != self.error:
            self.error = fault
            log.error("%s; the tokens of before still count", fault)


def add_token(path: str, name: str, roles: str) -> str:
    """Add a new token to the file, which is made where it is missing; return the token.

    Raises:
        ValueError: `name` or `roles` is none.
        ConfigurationError: the file cannot be written, or is faulty.
    """
    if not name or name.startswith("#") or name.split() != [name]:
        raise ValueError("the name is one word, and does not begin with #")
    rights = rights_in(roles)
    token = f"replog_{secrets.token_urlsafe(32)}"
    secret = token if Right.NODE in rights else _HASHED + _hash(token).hex()
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with open(descriptor, "r+b") as stream:
            before = stream.read()
            if before.strip():
                parse_tokens(before, path=path)
            separator = "\n" if before and not before.endswith(b"\n") else ""
            stream.write(f"{separator}{name} {roles} {secret}\n".encode())
            stream.flush()
            os.fsync(stream.fileno())
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be written: {error.strerror}") from error
    return token
