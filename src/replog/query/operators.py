"""The operators of `where`.

PURE. The nodes, the commands and the Python client take their syntax from here. The console has one
copy, `OPERATOR` in `conditions.js`, which a test compares with this module. After you add an
operator, mypy and `tests/query/test_operators.py` name the places that must handle it.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import Final


class Operator(Enum):
    """An operator that starts with `!` matches exactly the entries that the rest does not."""

    EQUAL = "="
    NOT_EQUAL = "!="
    PREFIX = "^="
    NOT_PREFIX = "!^="
    LESS = "<"
    AT_MOST = "<="
    GREATER = ">"
    AT_LEAST = ">="


ANY_OF: Final = "|="
"""Conditions with this operator and the same path become one `EQUAL` with several values."""

SPELLINGS: Final = (*(operator.value for operator in Operator), ANY_OF)

COMPOUND_PATTERN: Final = "|".join(re.escape(text) for text in SPELLINGS if len(text) > 1)
"""Matches an operator that has more characters before its `=`."""
