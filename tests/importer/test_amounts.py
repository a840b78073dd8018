"""The warning about a table's amounts that a range would skip."""

import csv
import io

import pytest

from tests.support.amounts import FORMATTED_AMOUNTS, ORDINARY_VALUES


def table(*rows):
    csv.writer(text := io.StringIO()).writerows(rows)
    return text.getvalue()


@pytest.mark.parametrize("cell", FORMATTED_AMOUNTS)
def test_formatted_amount_gets_a_warning_and_is_stored_as_written(read, warnings_of, cell):
    content = table(["user", "amount"], ["ann", "950.00"], ["bob", cell])
    [warning] = warnings_of(content, name="bank.csv")
    assert "'amount'" in warning
    assert "line 3" in warning
    assert read(content, name="bank.csv")[1] == f'{{"user":"bob","amount":"{cell}"}}'


@pytest.mark.parametrize("cell", ORDINARY_VALUES)
def test_other_value_gets_no_warning_about_numbers(warnings_of, cell):
    warnings = warnings_of(table(["user", "value"], ["ann", cell]), name="users.csv")
    assert [warning for warning in warnings if "numbers" in warning] == []


@pytest.mark.parametrize("cell", ["12,400.00", "$500", "500-"])
@pytest.mark.parametrize("line", [11_111, 15_001])
def test_single_amount_is_found_anywhere_in_a_long_file(warnings_of, cell, line):
    rows = [["id", "amount"], *([number, "-9.50"] for number in range(15_000))]
    rows[line - 1][1] = cell
    [warning] = warnings_of(table(*rows), name="bank.csv")
    assert f'"{cell}" on line {line}' in warning


def test_each_column_gets_one_warning_under_the_name_of_its_field(warnings_of):
    names = [f"month {number}" for number in range(12)]
    content = table([*names, "month 0"], *[["1,000"] * 13] * 1000)
    warnings = [text for text in warnings_of(content, name="plan.csv") if "numbers" in text]
    assert [warning.split("'")[1] for warning in warnings] == [*names, "month 0_1"]


def test_rows_with_missing_or_extra_empty_cells_do_not_shift_the_columns(warnings_of):
    content = 'user,amount,\nann,1\nbob,2,,,\neve,"1,000",\n'
    [warning] = warnings_of(content, name="bank.csv")
    assert "'amount'" in warning
    assert "line 4" in warning
