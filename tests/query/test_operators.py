"""The code and the texts that cannot import the operators of `where` still know all of them."""

import re
from itertools import product
from string import punctuation

import pytest

from replog.client.arguments.values import validate_where
from replog.query.condition_parser import parse_conditions
from replog.query.field_conditions import FieldCondition
from replog.query.operators import SPELLINGS
from tests.project.source import ROOT
from tests.support.conditions import OPERATORS


def test_console_recognizes_exactly_the_operators():
    script = (ROOT / "src/replog/http/console/conditions.js").read_text(encoding="utf-8")
    [pattern] = re.findall(r"const OPERATOR = String.raw`(.*)`", script)
    candidates = ["".join(signs) + "=" for signs in product(["", *punctuation], repeat=2)]
    recognized = {text for text in candidates if re.fullmatch(pattern, text)}
    assert recognized | {"<", ">"} == set(SPELLINGS)


def test_random_searches_use_every_operator():
    assert set(OPERATORS) == set(SPELLINGS)


@pytest.mark.parametrize("operator", SPELLINGS)
def test_client_protects_a_key_that_ends_like_an_operator(operator):
    key = "path" + operator.removesuffix("=")
    sent = validate_where({key: "users"})
    assert parse_conditions(sent) == (FieldCondition(key, "users"),)


@pytest.mark.parametrize(
    "path",
    ["cli/reading/filters.py", "http/routes/read/request.py", "query/condition_parser.py"],
)
def test_help_or_error_lists_every_operator(path):
    source = (ROOT / "src/replog" / path).read_text(encoding="utf-8")
    [sentence] = re.findall(r"he operators are (.*?)(?:\.|\n\))", source, re.DOTALL)
    assert set(SPELLINGS) <= set(re.split(r'[\s,`"]+', sentence))


def test_reference_shows_every_operator():
    page = (ROOT / "docs/reference/http-reading.md").read_text(encoding="utf-8")
    section = page.split("### Conditions on JSON fields")[1].split("\n#")[0]
    shown = re.findall(r"`[\w.]*([^\w\s`]*[=<>])", section.replace("\\|", "|"))
    assert set(SPELLINGS) <= set(shown)
