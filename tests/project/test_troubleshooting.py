"""The troubleshooting page quotes only messages and error names that the product still has."""

import ast
import re

import pytest

from tests.project.source import ROOT, SOURCE, tree_of, walk

PAGE = (ROOT / "docs/operations/troubleshooting.md").read_text()
MESSAGES = re.findall(r"^> (.+)$", PAGE, re.MULTILINE)
HEADINGS = "\n".join(re.findall(r"^## .+$", PAGE, re.MULTILINE))
ERROR_NAMES = re.findall(r"`([a-z-]+)`", HEADINGS)


def string_literals():
    """Return the string literals of the source, without docstrings."""
    literals = set()
    for path in SOURCE.rglob("*.py"):
        nodes = list(walk(tree_of(path)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        constants = (node for node in nodes if isinstance(node, ast.Constant))
        literals |= {str(node.value) for node in constants if node not in docstrings}
    return literals


@pytest.mark.slow
def test_quoted_messages_and_error_names_occur_in_the_source():
    """`…` stands for a variable part of a message."""
    literals = string_literals()
    parts = [part.strip() for message in MESSAGES for part in message.split("…")]
    assert parts
    assert ERROR_NAMES
    missing = [part for part in parts if not any(part in literal for literal in literals)]
    assert missing == [], "update these quotes in troubleshooting.md"
    assert set(ERROR_NAMES) - literals == set()
