"""Recognises output of SQL clients that cannot be read exactly, and says how to export it again."""

from __future__ import annotations

import re
from typing import Final

from replog.tools.importer.source import Source

_EXPORT_COMMANDS: Final = {
    "psql": "`psql --csv`",
    "mysql": "`mysql -N --batch --raw -e 'SELECT JSON_OBJECT(…) FROM …'`",
    "sqlite3": "`sqlite3 -csv -header`",
    "sqlcmd": '`sqlcmd -W -s "|"`',
}
_DISPLAY_LAYOUTS: Final = {
    r"-\[ RECORD 1 \]|.*\n[-─]+(?:[+┼][-─]+)+\n| .* \n[-─]{3,}\n ": ("psql",),
    r"\*+ 1\. row \*": ("mysql",),
    r"\+(?:-+\+)+\n\|": ("mysql", "sqlite3", "psql"),
    r"[┌╭]─|.*\n(?:\|(?:-+\|)+|-+(?:  -+)+)\n": ("sqlite3", "psql"),
    r" +\w+ = .*\n *\w+ = |\w+ = .*\n +\w+ = ": ("sqlite3",),
    r"(?:Changed database context.*\n)?.*\n-+(?: -+)+\n": ("sqlcmd", "psql"),
}
"""The clients that print a layout, by the pattern of its first lines."""
ROW_COUNT: Final = re.compile(r"\((\d{1,18}) row(?:s|\(s\))?( affected)?\)")
"""The last line of psql or, with the second group, of sqlcmd."""
NAME_ABOVE_JSON: Final = re.compile(r"(?:[^\W\d]|\?column\?)[^\n{\[]*\n(?:-+\s*\n)?[{\[]")
"""The start of a result whose only column holds JSON."""

SQLCMD_JSON_ADVICE: Final = (
    'export the rows with `sqlcmd -y 0 -Q "SET NOCOUNT ON; SELECT (SELECT t.* FOR JSON PATH, '
    'WITHOUT_ARRAY_WRAPPER) FROM … t"`'
)
"""sqlcmd cannot quote a cell that holds the delimiter or a line break."""
ESCAPE_ADVICE: Final = (
    "the values have backslash escapes, as PostgreSQL's \\copy and the mysql client write them by "
    "default; export with `\\copy … CSV HEADER`, `psql -At` and row_to_json, or "
    f"{_EXPORT_COMMANDS['mysql']}"
)
_WINDOWS_NAME: Final = re.compile(
    r"""
    (?: \b[A-Za-z]: | %\w+% | (?<![^\s"'=]) (?:\.\.? | \\\\[\w.$-]+) )  # the root of a path
      (?:\\[^\\]+)+
    | \b[A-Z][A-Z0-9_]+ (?:\\[a-z][\w.$-]+)+  # DOMAIN\user
    | ^\\\\[\w.-]+$  # a host
    | ^[\w.-]* (?:\\[\w-]+)+ \.[a-z]{2,4}$  # a relative path of a file
    """,
    re.VERBOSE,
)
_WINDOWS_FIELD: Final = re.compile(
    r"user|account|log[io]n|owner|actor|principal|identity|who|by$|path|file|folder|dir",
    re.IGNORECASE,
)
_JOINED_WORDS: Final = re.compile(r"[\w.$-]*(?:\\[\w.$-]+)+")
_CLEAR_ESCAPE: Final = re.compile(r"\\(?![bfrt][a-z])(?!(?<=\w\\)[bfnrt][._-]?[a-z\d])")
"""Matches a backslash that cannot be part of a name such as `corp\\nancy` or `corp\\t.lee`."""


def advise_export(*clients: str) -> str:
    *others, last = (_EXPORT_COMMANDS[client] for client in clients)
    return f"export the rows with {', '.join(others)}{' or ' if others else ''}{last}"


def refuse_display_layout(source: Source) -> None:
    """Raise `InputError` for a table that a client has laid out for the screen."""
    head = next(source.chunks()).lstrip("\n")
    for pattern, clients in _DISPLAY_LAYOUTS.items():
        if re.match(pattern, head):
            cause = "this looks like a table for the screen, which pads, wraps or shortens values"
            raise source.error(
                1, f"{cause}; {advise_export(*clients)}. If it is a title, give --header-line"
            )


class EscapeCheck:
    """Tells a client's escapes from Windows names, in a file where each backslash could be either.

    Args:
        format: the value of `--format` that keeps the backslashes without this check.
    """

    def __init__(self, source: Source, format: str) -> None:
        self._source = source
        self._format = format
        # Windows programs write UTF-16, and the clients do not.
        self._is_utf16 = source.encoding.lower().startswith("utf-16")
        self._escaped_line: int | None = None
        self._doubtful_line: int | None = None

    def add(self, line: int, field: str, value: str) -> None:
        if self._escaped_line is not None or "\\" not in value:
            return
        may_be_name = _JOINED_WORDS.fullmatch(value) is not None
        if value == "\\N":
            self._escaped_line = line
        elif not (may_be_name and _WINDOWS_FIELD.search(field)):
            unexplained = _WINDOWS_NAME.sub("", value)
            if _CLEAR_ESCAPE.search(unexplained) and not (may_be_name or self._is_utf16):
                self._escaped_line = line
            elif "\\" in unexplained:
                self._doubtful_line = self._doubtful_line or line

    def finish(self) -> None:
        """Raise `InputError` if the values are escaped, and warn if they may be."""
        if self._escaped_line is not None:
            cause = f"{ESCAPE_ADVICE}. If the backslashes are right, add --format {self._format}"
            raise self._source.error(self._escaped_line, cause)
        if self._doubtful_line is not None:
            self._source.warn(
                f"backslashes, as on line {self._doubtful_line}, are kept as they are; if they are "
                f"the escapes of a SQL client, {advise_export('psql', 'mysql')}"
            )
