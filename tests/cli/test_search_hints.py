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
    assert node.run("get", "--where", "by=*").output == "1\ta\n"
