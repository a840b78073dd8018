"""Groups, sums and the limits of a tally."""

from decimal import Decimal

import pytest

from replog.node.reading.count_cache import PackedTally
from replog.query.field_values import values_at
from replog.query.groups import GROUPS_MAX, VALUE_CHARS_MAX, Grouping, groups_of_values
from replog.query.sums import addends_of, format_sum
from replog.query.tallies import COMBINATIONS_PER_PART, Rows, Tally, largest_first


def values_of(*texts):
    return values_at(["v"], [f'{{"v":{text}}}' for text in texts])[0]


def test_strings_are_grouped_by_their_text_and_numbers_by_their_value():
    numbers = ["3.10", "3.1", "31e-1", "100", "1e2", "-0.0", "[0,0.0]", "9007199254740993"]
    strings = ['"3.10"', '"3.1"', '"100"', '"100"', '"true"', '"null"', r'"\ud83d"']
    values = values_of(*strings, *numbers, "true", "null", "NaN", "{}", "[]")
    tally = Tally()
    tally.add_rows(Rows(len(values), groups_of_values(values)))
    counts = tally.groups.counts
    written = [(Grouping().to_json(key), counts[key]) for key in largest_first(counts)]
    assert tally.missing == 3
    assert written == [
        *((b"3.1", 3), (b"0", 2), (b"100", 2), ('"100"', 2), ('"3.1"', 1), ('"3.10"', 1)),
        *((b"9007199254740993", 1), (b"null", 1), ('"null"', 1), (b"true", 1), ('"true"', 1)),
        (r'"\ud83d"', 1),
    ]


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["0.1", "0.2"], "0.3"),
        (['"10.50"', "1.5", "null", "[]"], "12.00"),
        (["-0.0"], "0.0"),
        (["-5", "5"], "0"),
        (["null"], "0"),
        (["1e3", '"+.5"', '"007"', "[2]"], "1009.5"),
        (["1e-7"], "0.0000001"),
        (["9" * 100, "1", "1e-100"], f"1{'0' * 100}.{'0' * 99}1"),
    ],
)
def test_sum_is_exact_also_after_packing(texts, expected):
    tally = Tally()
    for addend in addends_of(values_of(*texts)):
        part = Tally()
        assert part.add_rows(Rows(1, ["outer"], ["inner"], [addend])) == 1
        tally.add(PackedTally.of(part, 1).unpack())
    sums = [tally.sum, tally.groups.sums["outer"], tally.inner_groups.sums["outer", "inner"]]
    assert list(map(format_sum, sums)) == [expected] * 3


@pytest.mark.parametrize(
    "text",
    [
        *('"ten"', '""', '"null"', '"1,200"', '" 1"', '"1_0"', '"١"', "true", "{}", '{"a":1}'),
        *("NaN", "Infinity", '"Infinity"', "[1,2]", "[1,1]", '1,"v":1', r'"\ud83d"'),
        *("1e100", "1e-101", "1" * 101, f"0.{'0' * 101}", "1e99999999999999999999"),
    ],
)
def test_rows_end_before_a_value_that_cannot_be_added(text):
    tally = Tally()
    assert tally.add_rows(Rows(4, addends=addends_of(values_of("1", "2", text, "4")))) == 2
    assert (tally.total, tally.sum) == (2, 3)


def test_entry_with_arrays_counts_once_in_each_combination():
    tally = Tally()
    groups = [("a", "b"), "a", ("a", "b"), ()]
    inner_groups = [("x", "y"), "x", (), "x"]
    tally.add_rows(Rows(4, groups, inner_groups, ["1", "10", "100", "1000"]))
    assert (tally.total, tally.missing, tally.sum) == (4, 1, 1111)
    assert tally.groups.sums == {"a": 111, "b": 101}
    assert tally.inner_missing == {"a": 1, "b": 1}
    assert tally.inner_groups.counts == {("a", "x"): 2, ("a", "y"): 1, ("b", "x"): 1, ("b", "y"): 1}
    assert tally.inner_groups.sums["a", "x"] == Decimal(11)


def test_full_tally_takes_known_values_and_is_unchanged_by_a_new_one():
    largest = "x" * VALUE_CHARS_MAX
    tally = Tally()
    assert tally.add_rows(Rows(4, [largest, largest, "y", largest])) == 2
    assert (tally.total, tally.groups.counts) == (2, {largest: 2})


def test_limit_on_groups_covers_both_levels():
    tally = Tally()
    tally.add_rows(Rows(1, ["a"], [tuple(range(GROUPS_MAX - 4))]))
    assert tally.add_rows(Rows(3, ["b", "a", "b"], ["x", "x", "y"])) == 2
    assert tally.group_count == GROUPS_MAX


def test_limits_also_hold_for_a_single_entry():
    many = tuple(range(GROUPS_MAX + 1))
    assert Tally().add_rows(Rows(1, [many[1:]])) == 1
    assert Tally().add_rows(Rows(1, [many])) == 0
    assert Tally().add_rows(Rows(1, ["a"], [many])) == 0
    assert Tally().add_rows(Rows(1, [many], [many])) == 0
    assert Tally().add_rows(Rows(1, [many[:1000]], ["x" * 100_000])) == 0


def test_rows_whose_arrays_multiply_are_divided():
    array = tuple(range(COMBINATIONS_PER_PART // 4))
    groups = [("a", "b"), ("a", "b"), "a", (), ("a", "b", "c", "d"), "a"]
    parts = list(Rows(6, groups, [array] * 6, list("123456")).in_parts())
    assert ["".join(part.addends) for part in parts] == ["12", "345", "6"]
    plain = Rows(30_000, ["a", (), "b"] * 10_000)
    assert list(plain.in_parts()) == [plain]
