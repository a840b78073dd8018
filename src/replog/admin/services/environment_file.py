"""Reads and changes the variables of an `EnvironmentFile`, as systemd.exec(5) defines it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from replog.common.exit_codes import ExitCode, fail

Changes = Mapping[str, str | None]
"""New values by variable. None removes the variable."""

_STATEMENT: Final = re.compile(
    r"""
    [ \t]* (?P<name> [^\s#;=] [^\n=]*? ) [ \t]* = [ \t]*+
    (?: ' (?P<single> [^']* ) '
      | " (?P<double> (?: [^"\\] | \\. )* ) "
      | (?!['"]) (?P<bare> (?: [^\\\n] | \\. )*? )
    ) [ \t]* \n
    | [ \t]* [#;] [^\n]* (?<!\\) \n  # Versions of systemd disagree on a final backslash.
    | (?![ \t]* [#;]) [^\n=]* \n
    """,
    re.VERBOSE | re.DOTALL,
)
"""An assignment, a comment, or a line that systemd ignores."""


def read_text(path: Path) -> str:
    """Return the file's text, which `parse` accepts, or "" if the file is missing."""
    try:
        text = path.read_text(encoding="utf-8")
        parse(text)
    except FileNotFoundError:
        return ""
    except ValueError as error:
        fail(f"cannot read {path}: {error}", ExitCode.ENVIRONMENT)
    return text


def parse(text: str) -> dict[str, str]:
    """Return the variables. The last assignment to a name counts. Raises: ValueError."""
    return {match["name"]: _unquote(match) for match in _statements(text) if match["name"]}


def with_changes(text: str, changes: Changes) -> str:
    """Return `text` with these changes, and with all its other lines as they were."""
    stored = parse(text)
    changed = {name: value for name, value in changes.items() if value != stored.get(name)}
    lines = [match[0] for match in _statements(text) if match["name"] not in changed]
    for name, value in changed.items():
        if value is not None:
            lines.append(f"{name}={_quote(value)}\n")
    return "".join(lines)


def needs_quotes(value: str) -> bool:
    return re.search(r"""[\s'"`\\]""", value) is not None


def join_arguments(words: Iterable[str]) -> str:
    """Return a value that `$NAME` in `ExecStart` splits into `words`."""
    return " ".join(_quote_argument(word) for word in words)


def _quote_argument(word: str) -> str:
    if re.fullmatch(r"[\w@%+=:,./-]+", word):
        return word
    # Unlike a shell, systemd takes a backslash as an escape even between single quotes.
    escaped = re.sub(r"['\\]", r"\\\g<0>", word)
    return f"'{escaped}'"


def _statements(text: str) -> Iterator[re.Match[str]]:
    if text and not text.endswith("\n"):
        text += "\n"
    position = 0
    while position < len(text):
        match = _STATEMENT.match(text, position)
        if match is None:  # The message omits the line, which may hold a secret.
            number = text.count("\n", 0, position) + 1
            raise ValueError(f"check the quotes and backslashes in line {number}")
        yield match
        position = match.end()


def _quote(value: str) -> str:
    """Quote only if necessary, because `export $(cat FILE)` would keep the quotes."""
    if not needs_quotes(value):
        return value
    escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
    return f'"{escaped}"'


def _unquote(assignment: re.Match[str]) -> str:
    if assignment["single"] is not None:
        return assignment["single"]
    if assignment["double"] is not None:
        return re.sub(r'\\(?:\n|(["\\`$]))', r"\1", assignment["double"])
    return re.sub(r"\\(?:\n|(.))", r"\1", assignment["bare"])
