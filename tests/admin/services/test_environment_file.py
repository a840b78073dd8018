"""The quoting of a service's variables and arguments, checked against systemd's manual."""

import random

import pytest

from replog.admin.services.environment_file import (
    join_arguments,
    parse,
    with_changes,
)
from tests.support.systemd_syntax import parse_environment, split_words

PIECES = [
    *" \t\n'\"\\`$%#;=*-aé日",
    "\\n",
    "\\\n",
    "${HOME}",
    "$$",
    "%i",
    "\nREPLOG_URL=x",
    "\u2028",
]
HANDWRITTEN = [
    "# it's a comment, A=1\n",
    "; B='\n",
    "\n",
    "no assignment\n",
    "  A = two  words \n",
    "A=--topic 'order-*' \\\n  --post x\n",
    "B='first\nA=inside \\ quotes'\n",
    'B="a \\" \\n \\$ \\\nC=b" \n',
    "C=back\\\\\n",
    "C=space\\ \n",
    "C=\n",
]


def random_text(generator):
    return "".join(generator.choices(PIECES, k=generator.randrange(8)))


def test_reference_splits_the_examples_of_the_manual():
    assert split_words("two two") == ["two", "two"]
    assert split_words("'one'") == ["one"]
    assert split_words("'two two' too") == ["two two", "too"]
    assert split_words("") == []


def test_any_arguments_reach_the_command_unchanged_and_set_no_other_variable():
    generator = random.Random(1)
    for _ in range(2000):
        words = [random_text(generator) for _ in range(generator.randrange(5))]
        text = with_changes("", {"ARGUMENTS": join_arguments(words), "NEXT": "line"})
        variables = parse_environment(text)
        assert split_words(variables.pop("ARGUMENTS")) == words
        assert variables == {"NEXT": "line"}


def test_change_of_any_value_keeps_the_other_variables_of_a_handwritten_file():
    generator = random.Random(2)
    for _ in range(2000):
        text = "".join(generator.choices(HANDWRITTEN, k=5))
        if generator.random() < 0.5:
            text = text.removesuffix("\n")
        changed, removed = generator.sample("ABCD", 2)
        expected = parse_environment(text)
        expected[changed] = random_text(generator)
        expected.pop(removed, None)
        result = with_changes(text, {changed: expected[changed], removed: None})
        assert parse_environment(result) == expected, text
        assert parse(result) == expected, text


def test_comments_stay_and_a_key_gets_no_quotes_that_export_would_keep():
    text = with_changes("# mine\nA=1\nB='x'\nA=2\n", {"A": "a/+=!$#", "B": "x"})
    assert text == "# mine\nB='x'\nA=a/+=!$#\n"


@pytest.mark.parametrize("line", ["B='secret", 'B= "secret', "B=secret\\", "# secret\\"])
def test_line_that_would_swallow_the_next_one_is_refused_without_showing_it(line):
    with pytest.raises(ValueError, match="line 2") as caught:
        with_changes(f"A=1\n{line}\n", {"C": "1"})
    assert "secret" not in str(caught.value)
