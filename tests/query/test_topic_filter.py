"""Parsing, matching and formatting of topic filters."""

from itertools import product
from random import Random

import pytest

from replog.query.topic_filter import MATCH_ALL_FILTER, TopicFilter

NAMES = ["".join(letters) for size in (1, 2, 3) for letters in product("a!ü", repeat=size)]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("order", ["order"]),
        ("order*", ["order", "order-1"]),
        ("order-*", ["order-1"]),
        ("*", [None, "Order", "order", "order-1"]),
    ],
)
def test_pattern_matches_one_name_or_a_prefix_in_the_same_letter_case(pattern, expected):
    topic_filter = TopicFilter.parse(pattern)
    assert [*filter(topic_filter.matches, [None, "Order", "order", "order-1"])] == expected
    assert [*topic_filter] == [pattern]


def test_filters_are_equal_whatever_the_order_of_their_patterns_and_those_that_are_covered():
    topic_filter = TopicFilter.parse("refund", "order-1", "order-*", "order-", "refund")
    assert topic_filter == TopicFilter.parse("order-*", "refund")
    assert str(topic_filter) == '"order-*" or "refund"'
    assert not topic_filter.matches_all
    assert TopicFilter.parse("!", "*", "a*") == MATCH_ALL_FILTER


def test_topic_that_matches_any_given_pattern_matches_exactly_one_of_the_filter():
    random = Random(1)
    for _ in range(200):
        given = [name + random.choice(["", "*"]) for name in random.choices(NAMES, k=6)]
        patterns = TopicFilter.parse(*given).patterns
        for name in NAMES:
            is_match = name in given or any(f"{name[:size]}*" in given for size in (1, 2, 3))
            assert sum(pattern.matches(name) for pattern in patterns) == is_match, (given, name)
