"""Decides from a table's definition whether the relay can use it.

PURE. Each database describes its table as a `TableSchema`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final

SAMPLE_BATCH_NAME: Final = "outbox-0123456789abcdef01234567"


class Severity(IntEnum):
    WARNING = auto()
    """The relay works, but the application may not get what it expects."""
    ERROR = auto()
    """Ordinary rows stop the relay, so `--init` fails. A relay only warns, because the application
    may avoid the problem, for example by overriding a default."""
    FATAL = auto()
    """No row can be relayed, so a relay does not start either."""


@dataclass(frozen=True, slots=True)
class SchemaProblem:
    """`text` gives the cause and the remedy, and calls the table "it"."""

    severity: Severity
    text: str


@dataclass(frozen=True, slots=True)
class ColumnSchema:
    """The definition of the column `id` or `batch`.

    Attributes:
        has_suitable_type: an integer id, or a batch name, is read back as it was written.
        has_default: the database generates a value if an insert omits the column.
    """

    type_name: str
    has_suitable_type: bool
    is_nullable: bool
    has_default: bool


@dataclass(frozen=True, slots=True)
class TableSchema:
    """The definition of an outbox table.

    Attributes:
        advised_id_type: how this database declares a generated integer key.
        may_generate_ids_elsewhere: a trigger, or the table behind a view, may supply the ids.
        other_problems: those that are specific to this database.
    """

    id: ColumnSchema
    batch: ColumnSchema
    advised_id_type: str
    may_generate_ids_elsewhere: bool
    other_problems: tuple[SchemaProblem, ...]
    advised_batch_type: str = "text"

    def find_problems(self) -> Iterator[SchemaProblem]:
        if not self.id.has_suitable_type:
            yield SchemaProblem(
                Severity.FATAL,
                f"its column id has the type {self.id.type_name}, but must be an integer that "
                f"orders the rows; declare the column as {self.advised_id_type}, and put your "
                "event id in the message",
            )
        elif not self.id.has_default and not self.may_generate_ids_elsewhere:
            yield SchemaProblem(
                Severity.ERROR if self.id.is_nullable else Severity.WARNING,
                "its column id is not generated, so each insert must supply an increasing id; "
                f"declare the column as {self.advised_id_type}",
            )
        if not self.batch.has_suitable_type:
            yield SchemaProblem(
                Severity.FATAL,
                f"its column batch has the type {self.batch.type_name}, which cannot hold a name "
                f"of exactly {len(SAMPLE_BATCH_NAME)} characters; change the column's type to "
                f"{self.advised_batch_type}",
            )
        elif not self.batch.is_nullable or self.batch.has_default:
            yield SchemaProblem(
                Severity.ERROR if self.batch.is_nullable else Severity.FATAL,
                "its column batch must be NULL in a new row; declare the column as "
                f"{self.advised_batch_type}, without NOT NULL or a default",
            )
        yield from self.other_problems


def describe_batch_constraint(constraint: object) -> SchemaProblem:
    return SchemaProblem(
        Severity.ERROR,
        "its column batch must accept the same batch name in many rows; remove the constraint "
        f"({constraint})",
    )
