"""The option `--where`, and the checks of search options that need no node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from replog.cli.output import ExitCode, fail
from replog.core.text import printable

if TYPE_CHECKING:
    from replog.storage.reading.field_conditions import FieldCondition

WhereOption = Annotated[
    list[str] | None,
    typer.Option(
        "--where",
        metavar="CONDITION",
        help=(
            "Select by a JSON field, as in user.id=42 or 'status>=400'. The operators are =, "
            "|= (any of), !=, <, <=, >, >= and ^= (prefix). Repeat it to require several."
        ),
    ),
]


def require_text(option: str, text: str) -> None:
    if not text or text != text.encode(errors="replace").decode():
        fail(f"{option}: expected UTF-8 text that is not empty", ExitCode.USAGE)


def parse_conditions(where: list[str] | None) -> list[str]:
    """Refuse a `--where` without an operator, which a shell may have taken for a redirection."""
    from replog.client.arguments import validate_where

    for text in where or []:
        require_text("--where", text)
        try:
            validate_where(text)
        except ValueError:
            expected = "PATH=VALUE, such as user.id=42, or another condition in quotes: 'n>=400'"
            fail(f'--where: got "{printable(text)}", expected {expected}', ExitCode.USAGE)
    return where or []


def to_field_conditions(where: list[str]) -> tuple[FieldCondition, ...]:
    """Interpret the result of `parse_conditions` as a node does, or fail with a usage error."""
    from replog.storage.reading import condition_parser

    try:
        return condition_parser.parse_conditions(where, is_literal=False)
    except condition_parser.ConditionError as error:
        problem = f'--where: got "{error.text}", but {error.reason}'
        if error.may_be_literal:
            problem += ". If a key really has this name, use = and give the condition twice"
        fail(printable(problem), ExitCode.USAGE)
