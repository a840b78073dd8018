"""systemd's quoting rules, written from its manual and independently of the product's code."""

from __future__ import annotations

from collections import deque

_BLANKS = " \t\r"


def parse_environment(text: str) -> dict[str, str]:
    """Read a file as `EnvironmentFile=` in systemd.exec(5) describes."""
    variables = {}
    rest = deque(text + "\n\n")
    while rest:
        name = _take_until(rest, "=\n").strip(_BLANKS)
        if rest.popleft() == "\n":
            continue
        if name.startswith(("#", ";")):
            _take_until(rest, "\n")
        else:
            variables[name] = _take_value(rest)
    return variables


def split_words(value: str) -> list[str]:
    """Split a variable as `$NAME` in `ExecStart=` does.

    systemd.service(5) says that quotes are respected, and systemd.syntax(7) defines them. This
    function refuses what those pages leave open, such as a quote within a word.
    """
    words = []
    rest = deque(value + " ")
    whitespace = _BLANKS + "\n"
    while rest:
        if rest[0] in whitespace:
            rest.popleft()
        elif rest[0] in "'\"":
            quote = rest.popleft()
            word = _take_until(rest, quote + "\\")
            while rest.popleft() != quote:
                assert rest[0] in "\\'\"", f"a backslash must be doubled: {value}"
                word += rest.popleft() + _take_until(rest, quote + "\\")
            assert rest[0] in whitespace, f"quotes must wrap a whole word: {value}"
            words.append(word)
        else:
            words.append(_take_until(rest, whitespace + "'\"\\"))
            assert rest[0] in whitespace, f"quotes must wrap a whole word: {value}"
    return words


def _take_until(rest: deque[str], ends: str) -> str:
    text = ""
    while rest[0] not in ends:
        text += rest.popleft()
    return text


def _take_value(rest: deque[str]) -> str:
    while rest[0] in _BLANKS:
        rest.popleft()
    if rest[0] not in "'\"":
        return _take_unquoted(rest)
    if rest.popleft() == "'":
        value = _take_until(rest, "'")
        rest.popleft()
    else:
        value = _take_double_quoted(rest)
    assert not _take_until(rest, "\n").strip(_BLANKS), "text follows the closing quote"
    return value


def _take_unquoted(rest: deque[str]) -> str:
    value = ""
    while True:
        part = _take_until(rest, "\\\n")
        if rest.popleft() == "\n":
            return value + part.rstrip(_BLANKS)
        value += part + rest.popleft().replace("\n", "")


def _take_double_quoted(rest: deque[str]) -> str:
    value = ""
    while True:
        value += _take_until(rest, '\\"')
        if rest.popleft() == '"':
            return value
        escaped = rest.popleft()
        if escaped in '"\\`$':
            value += escaped
        elif escaped != "\n":
            value += "\\" + escaped
