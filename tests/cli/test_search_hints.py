"""The hints of `replog get` for a search that finds nothing."""

import shlex

import pytest

from tests.cli.scripted_node import ScriptedResponse
from tests.support.empty_searches import EMPTY_SEARCHES


@pytest.fixture
def node(node):
    node.default_health = b'{"role":"master","status":"ok"}'
    node.responses = [ScriptedResponse(b"", committed=9)] * 2
    return node


def options(filters):
    return [word for name, value in filters for word in (f"--{name}", value)]


def suggestion(node, result):
    return shlex.split(
        result.stderr.partition("try:  replog get")[2].replace(f"--url {node.url}", "")
    )


@pytest.mark.parametrize("search", EMPTY_SEARCHES, ids=lambda search: search.typed)
def test_empty_search_names_its_cause_and_suggests_another(node, search):
    result = node.run("get", *options(search.typed_filters))
    assert (result.exit_code, result.stdout) == (0, "")
    assert search.cause in result.stderr
    flags = ["--ignore-case"] * ("contains" in search.suggested)
    assert suggestion(node, result) == options(search.suggested_filters) + flags


def test_suggestion_ignores_case_and_keeps_the_range_and_the_node(node):
    result = node.run("get", "--since", "2h", "--contains", "Refund", "-o", "json")
    assert (result.stdout, len(node.requests)) == ("[]\n", 1)
    command = f"replog get --since 2h --contains Refund --ignore-case --url {node.url}"
    assert result.stderr.endswith(f"try:  {command}\n")


@pytest.mark.parametrize("flags", [["--from", "5"], ["--last", "5"], ["--until", "3h"]])
def test_suggestion_that_conflicts_with_the_range_is_left_out(node, flags):
    result = node.run("get", "--where", "since=2h", *flags)
    assert "--since is an option of its own" in result.stderr
    assert (result.exit_code, suggestion(node, result)) == (0, [])


@pytest.mark.parametrize("flags", [[], ["--from", "10"], ["--contains", "a", "--ignore-case"]])
def test_empty_read_without_a_likely_cause_has_no_hint(node, flags):
    assert node.run("get", *flags).output == ""


def test_search_with_matches_has_no_hint(node):
    node.responses = [ScriptedResponse(b'{"id":1,"message":"a"}\n', committed=1)]
    assert node.run("get", "--where", "by=*").output == "1\ta\n"
