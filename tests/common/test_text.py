"""`printable` escapes exactly the characters that a terminal would not show."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.common.text import printable, readable


@given(st.text("a'\"\\n\n\t\x1b\xa0ü\u202e😀") | st.text())
def test_only_unprintable_characters_are_escaped(text):
    expected = (each if each.isprintable() else repr(each)[1:-1] for each in text)

    assert printable(text) == "".join(expected)


def test_readable_text_keeps_runs_of_spaces_and_joiners():
    assert readable("1\xa0\u202f€\n👩\u200d💻\u202e") == "1\xa0\u202f€\\n👩\u200d💻\\u202e"


@pytest.mark.parametrize("space", ["\xa0", "\u1680", "\u2009", "\u3000"])
def test_readable_text_keeps_a_single_space_beside_a_line_break(space):
    assert readable(f"a{space}b\n") == f"a{space}b\\n"
