"""The hints of `replog get` for a search that finds nothing."""

import pytest

from tests.cli.scripted_node import ScriptedResponse


@pytest.fixture
def node(node):
    node.default_health = b'{"role":"master","status":"ok"}'
    node.responses = [ScriptedResponse(b"", committed=9)] * 2
    return node


def test_empty_search_prints_one_hint_for_each_kind_of_filter(node):
    result = node.run("get", "--by", "a", "--contains", "b", "--where", "c=1", "--where", "d>1")
    assert (result.exit_code, result.stdout, len(node.requests)) == (0, "", 1)
    options = [line.split()[2] for line in result.stderr.splitlines()]
    assert options == ["--by", "--contains", "--where"]


@pytest.mark.parametrize("flags", [[], ["--from", "10"]])
def test_empty_read_without_a_filter_has_no_hint(node, flags):
    assert node.run("get", *flags).output == ""


def test_search_with_matches_has_no_hint(node):
    node.responses = [ScriptedResponse(b'{"id":1,"message":"a"}\n', committed=1)]
    assert node.run("get", "--where", "by=ann").output == "1\ta\n"


@pytest.mark.parametrize("flags", [[], ["--where", "a=1"]])
def test_empty_period_points_to_the_time_field_and_does_not_blame_the_filter(node, flags):
    [hint] = node.run(
        "get", "--since", "2015-01-01", "--until", "2015-01-02", *flags
    ).output.splitlines()
    assert "time of storage" in hint
    assert "--where 'FIELD>=2015-01-01' --where 'FIELD<2015-01-02'" in hint


def test_empty_search_of_a_period_with_entries_blames_the_filter(node):
    node.responses[1] = ScriptedResponse(b'{"id":1,"message":"a"}\n', committed=1)
    [hint] = node.run("get", "--since", "2015-01-01", "--where", "a=1").output.splitlines()
    assert hint.startswith("no matches: --where")


def test_period_that_ends_at_its_start_does_not_blame_the_time_of_storage(node):
    [hint] = node.run("get", "--since", "2015-01-01", "--until", "2015-01-01").output.splitlines()
    assert "--until is exclusive" in hint


@pytest.mark.parametrize("values", [[" "], ["a", ""], [" ".join("abcdefghijklmnop"), "q"]])
def test_empty_or_too_many_words_are_refused_before_any_request(node, values):
    result = node.run("get", *(f"--words={value}" for value in values))
    assert (result.exit_code, node.requests) == (2, [])
    assert "--words" in result.stderr


def test_words_have_no_syntax(node):
    node.responses = [ScriptedResponse(b'{"id":1,"message":"a"}\n', committed=1)]
    assert node.run("get", "--words", "-a, or “b”").output == "1\ta\n"


def test_condition_with_a_colon_is_corrected(node):
    result = node.run("get", "--where", "action:refund")
    assert result.exit_code == 2
    assert '"action=refund"' in result.stderr
