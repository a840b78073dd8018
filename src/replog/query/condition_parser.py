"""Parse the conditions of `where`, for a node and for the commands.

PURE. The first `=` ends the operator, so nothing after it can change what a condition asks. Only a
condition without any `=` can have the operator `<` or `>`, because `a>b=c` names the key `a>b`.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from datetime import tzinfo
from typing import Final

from replog.query.field_conditions import PREFIX_OPERATORS, RANGE_OPERATORS, FieldCondition
from replog.query.instants import parse_period
from replog.query.numbers import parse_number, unformatted_amount
from replog.query.operators import ANY_OF, COMPOUND_PATTERN, Operator

SYNTAXES: Final = ("lenient", "strict", "literal")
"""In `strict`, a value has only one meaning. In `literal`, it is exact text after a plain `=`."""

_CONDITION = re.compile(rf"([^=]*?)({COMPOUND_PATTERN}|=)(.*)", re.DOTALL)
_STRICT_RANGE = re.compile(r'("[^"]*"|.*?)(<|(?<!-)>|\Z)(.*)', re.DOTALL)
"""In `a->b`, it finds no operator, so that the arrow is refused as part of the path."""
_QUOTED_PATH = re.compile(r'".+"', re.DOTALL)
_HAS_COMPOUND_OPERATOR = re.compile(rf"[^=]*(?:{COMPOUND_PATTERN})")
_OPERATORS_RULE = (
    "the operators are =, |= (any of), != (not), <, <=, >, >=, ^= (prefix) and !^= (not the prefix)"
)

_CONJUNCTION = r"(?:\s(?i:and|or)\s|&&|\|\|)"
_CONJUNCTION_RULE = "a condition has one operator. Give where once for each condition"

_UNSUPPORTED_PATHS = (
    (re.compile(rf"^[^<>]*[<>].*{_CONJUNCTION}"), _CONJUNCTION_RULE),  # As in `n>1 AND user=ann`.
    (re.compile(r"[!<>~^*|:]\s*$"), _OPERATORS_RULE),
    (re.compile(r"^\s|\s$"), "a path cannot begin or end with a space"),
    (re.compile(r"""^$|^[$@]?\.|^["'`]|->"""), "a path consists of keys and dots between them"),
    (
        re.compile(r"""\[(?:-?[0-9]*\]|[*?"'])|(?:^|\.)\*(?:\.|$)"""),
        "a path has no brackets or wildcards: items.sku matches any element of the array items",
    ),
)
"""The syntax of query languages. Taken as part of a key, it would silently match nothing."""

_SECOND_OPERATOR = re.compile(rf"^[<>]|{_CONJUNCTION}[^<>=]{{0,100}}[<>=]")
"""Matches a bound such as that of `n>=1 AND n<=5`, which would silently be compared as text."""

_AMOUNT_OR_TIME = re.compile(
    r"""
      (?: [A-Z]{1,3}\$ | \W{0,3} ) \d [\d,.'_\u2019]* \W{0,2}     # 1,000  $5  50%  1.2.0
    | -? [\d.]{1,5} [^\W\d]{1,3} | -? (?:\d{1,3}[wdhms]){2,}      # 1k  7d  1h30m
    | -? \d+ (?i: sec | second | min | minute | hour | day | week | month | year ) s?
    | (?=.*\d) .* [\s,] .*                                        # 50 EUR  1 Feb 2026
    | (?: \d{1,4} [-/.] \w{1,3} [-/.] \d{1,4} | \d{4} [-/] \d\d? | \d\d? [-/] \d{4} | \d{8}(?=T) )
      (?: [Tt+] .* | [Zz] | -\d\d:\d\d )?                         # 2026/02/01  2026-02-31
    | (?i: now | today | yesterday | tomorrow ) (?: [-+(/] .* )?
    """,
    re.VERBOSE,
)
"""Matches a bound for which the order of text is wrong, but no code such as 2026-0042 or 15-A."""


class ConditionError(ValueError):
    """The condition `text` is invalid.

    Attributes:
        reason: a clause that can follow "but", without a final period.
        may_be_literal: the path could be a real key, which double quotes would find.
    """

    def __init__(self, text: str, reason: str, *, may_be_literal: bool = False) -> None:
        super().__init__(f"{text}: {reason}")
        self.text = text
        self.reason = reason
        self.may_be_literal = may_be_literal


def parse_conditions(
    texts: Sequence[str], *, syntax: str = "lenient", zone: tzinfo | None = None
) -> tuple[FieldCondition, ...]:
    """Return the conditions that must all hold. Raises: ConditionError.

    An equality that is given twice asks for exact text. Clients send a `str` in a dict that way.

    Args:
        syntax: one of `SYNTAXES`.
        zone: see `FieldCondition`.
    """
    assert syntax in SYNTAXES, syntax
    is_strict = syntax == "strict"
    conditions: list[FieldCondition] = []
    choices: defaultdict[str, list[str]] = defaultdict(list)
    for text, count in Counter(texts).items():
        if syntax == "literal":
            conditions.append(_parse_literal(text))
        elif count > 1 and "=" in text:
            conditions.append(_parse_repeated(text))
        else:
            path, operator, value = _split(text)
            _refuse_wildcard(text, operator, value)
            if operator == ANY_OF:
                choices[path].append(value)
            else:
                condition = _interpret(text, path, Operator(operator), value, is_strict=is_strict)
                conditions.append(condition)
    conditions += [_any_of(path, values, is_strict=is_strict) for path, values in choices.items()]
    return tuple(replace(condition, zone=zone) for condition in conditions)


def _parse_literal(text: str) -> FieldCondition:
    path, separator, value = text.partition("=")
    if not separator:
        raise ConditionError(text, "syntax=literal has no operator except =. Write PATH=VALUE")
    return FieldCondition(path, value, exact=frozenset([value]))


def _parse_repeated(text: str) -> FieldCondition:
    if _HAS_COMPOUND_OPERATOR.match(text):
        raise ConditionError(text, "it is given twice. Give it once", may_be_literal=True)
    path, _, value = text.partition("=")
    key = path[1:-1] if _QUOTED_PATH.fullmatch(path) else path
    return FieldCondition(key, value, exact=frozenset([value]))


def _split(text: str) -> tuple[str, str, str]:
    """Return the path, the operator and the value of a condition that has one of `=<>`."""
    match = _CONDITION.fullmatch(text) or _STRICT_RANGE.fullmatch(text)
    assert match is not None, text
    path, operator, value = match.groups()
    if operator and _QUOTED_PATH.fullmatch(path):
        return path[1:-1], operator, value
    for pattern, reason in _UNSUPPORTED_PATHS:
        if pattern.search(path):
            advice = "Write PATH=VALUE, such as user.id=42 or status>=400"
            raise ConditionError(text, f"{reason}. {advice}", may_be_literal=True)
    # Otherwise the bound `a!=b` in `n>a!=b` would become an operator.
    if operator != "=" and re.search("[<>]", path + value if operator in "<>" else path):
        raise ConditionError(text, f"a condition has one operator, and {_OPERATORS_RULE}")
    return path, operator, value


def _refuse_wildcard(text: str, operator: str, value: str) -> None:
    """A topic filter takes a `*`, so people try it here too, and would get a wrong result."""
    trimmed = _trim(value)
    is_negated = operator.startswith("!")
    has_wildcard = "*" in trimmed if is_negated else trimmed.endswith("*")
    if not has_wildcard or operator.startswith(("<", ">")) or _is_quoted(trimmed):
        return
    prefix_operator = Operator.NOT_PREFIX if is_negated else Operator.PREFIX
    advice = f"Use {prefix_operator.value} for a prefix"
    if operator == ANY_OF:  # Several prefixes in one search would all have to hold.
        advice += ", in a separate search for each"
    elif "*" not in (prefix := trimmed.rstrip("*")):
        written_path = text.removesuffix(operator + value)
        advice += f", as in {written_path}{prefix_operator.value}{prefix}"
    reason = f"a value has no wildcards. {advice}, or put the value in double quotes"
    raise ConditionError(text, reason)


def _interpret(
    text: str, path: str, operator: Operator, value: str, *, is_strict: bool
) -> FieldCondition:
    if operator in RANGE_OPERATORS:
        return _range(text, path, operator, value)
    if operator in PREFIX_OPERATORS:  # A prefix can really end with a space.
        prefixes = [_unquote(value)] if is_strict else [value, _unquote(value)]
        first, *others = dict.fromkeys(prefixes)
        return FieldCondition(path, first, tuple(others), operator)
    if operator is Operator.NOT_EQUAL and _trim(value) == "null":
        return FieldCondition(path, "", (), Operator.PREFIX)  # A missing field has no value either.
    return _equality(path, operator, [value], is_strict=is_strict)


def _range(text: str, path: str, operator: Operator, bound: str) -> FieldCondition:
    if _SECOND_OPERATOR.search(bound):
        raise ConditionError(text, _CONJUNCTION_RULE)
    bare = _unquote(_trim(bound))
    is_number_or_time = parse_number(bare) is not None or parse_period(bare) is not None
    # People quote numbers and times out of habit, and the order of text is wrong for both.
    if _is_quoted(bound) and not is_number_or_time:
        return FieldCondition(path, bare, (), operator, exact=frozenset([bare]))
    if bare != bound or not bound.strip(" ="):
        example = f"{path}{operator.value}{bare.strip(' =') or 400}"
        reason = "a range needs this bound without quotes or spaces around it"
        raise ConditionError(text, f'{reason}, such as "{example}"')
    if not is_number_or_time and _AMOUNT_OR_TIME.fullmatch(bound):
        if (number := unformatted_amount(bound)) is not None:
            example = text.removesuffix(bound) + number
            raise ConditionError(text, f'a range needs a plain number, such as "{example}"')
        raise ConditionError(
            text,
            "the bound is neither a number such as 1234.56 nor a time such as 2026-02-01 or "
            "2026-02-01T09:00+01:00. Write it in one of those forms. A bound in double quotes is "
            "text, in whose order 9 comes after 10",
        )
    return FieldCondition(path, bound, (), operator)


def _any_of(path: str, values: Sequence[str], *, is_strict: bool) -> FieldCondition:
    first, *others = values
    if not others and re.search("[,|]", first) and not _is_quoted(_trim(first)):
        reason = (
            "that may be a list or one value. Give |= once for each value, or put the value in "
            "double quotes"
        )
        raise ConditionError(f"{path}{ANY_OF}{first}", reason)
    return _equality(path, Operator.EQUAL, values, is_strict=is_strict)


def _equality(
    path: str, operator: Operator, values: Sequence[str], *, is_strict: bool
) -> FieldCondition:
    """Unless `is_strict`, each value counts as it is written, and as a person evidently meant it.

    Forms such as `a==1` and `a="b"` cannot be refused, because a value may really look like that.
    """
    meanings: list[str] = []
    inexact: set[str] = set()
    for value in values:
        trimmed = value if is_strict else _trim(value)
        if not is_strict:
            meanings.append(value)
        meanings.append(_unquote(trimmed))
        if not _is_quoted(trimmed):
            inexact.update((value, trimmed))
    first, *others = dict.fromkeys(meanings)
    return FieldCondition(path, first, tuple(others), operator, frozenset(meanings) - inexact)


def _trim(value: str) -> str:
    return value.lstrip("=").strip(" ") or value


def _is_quoted(value: str) -> bool:
    return len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"


def _unquote(value: str) -> str:
    return value[1:-1] if _is_quoted(value) else value
