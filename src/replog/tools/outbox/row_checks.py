"""The CHECK constraint with which a new table refuses a row that the relay could not deliver.

Such a row would hold back all later ones, whoever has written them. A refusal fails only its own
transaction. The manual and examples/shop have the same conditions.

A condition is NULL, and therefore met, if its column is NULL.
"""

from __future__ import annotations

from typing import Final

from replog.client.arguments.topics import TOPIC_BYTES_MAX
from replog.config.settings import Settings

CONSTRAINT_SUFFIX: Final = "_deliverable"

_INVALID_TOPIC_HEX: Final = "^(..)*([01].|2a|7f|c2[89])"
"""Matches UTF-8, in hexadecimal, that has a control character or `*`.

A class of characters would depend on the database's encoding. In PostgreSQL's SQL_ASCII, it would
take a byte of `€` for a control character.
"""

_IS_BATCH_NAME: Final = "substr(batch, 1, 7) = 'outbox-'"

POSTGRES_ROW_CHECK: Final = (
    f"length(convert_to(topic, 'UTF8')) BETWEEN 1 AND {TOPIC_BYTES_MAX} "
    f"AND encode(convert_to(topic, 'UTF8'), 'hex') !~ '{_INVALID_TOPIC_HEX}' "
    f"AND length(convert_to(message, 'UTF8')) <= {Settings.message_bytes_max} "
    f"AND {_IS_BATCH_NAME}"
)

MYSQL_ROW_CHECK: Final = (
    f"length(topic) BETWEEN 1 AND {TOPIC_BYTES_MAX} "
    f"AND lower(CONVERT(hex(topic) USING ascii)) NOT REGEXP '{_INVALID_TOPIC_HEX}' "
    f"AND length(message) <= {Settings.message_bytes_max} "
    f"AND {_IS_BATCH_NAME}"
)
"""Without CONVERT, `hex` has the session's collation, which MySQL may refuse to compare."""

SQLITE_ROW_CHECK: Final = (
    f"length(CAST(topic AS blob)) BETWEEN 1 AND {TOPIC_BYTES_MAX} "
    "AND instr(topic, char(0)) = 0 "
    "AND CAST(topic AS text) NOT GLOB '*[*' || char(1) || '-' || char(31, 127) || '-' || "
    "char(159, 65533) || ']*' "
    f"AND length(CAST(message AS blob)) <= {Settings.message_bytes_max} "
    f"AND {_IS_BATCH_NAME}"
)
"""SQLite has no regular expressions, and its GLOB stops at a zero byte.

SQLite also has no test for UTF-8, but GLOB reads most invalid sequences as U+FFFD (65533).
"""
