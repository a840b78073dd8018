"""JSON stays as written, so its formatted amounts are refused unless `--text` names them."""

import json

import pytest

from replog.tools.importer.source import InputError


def records(name, values, *, ensure_ascii=True):
    events = [{"order": {name: value}} for value in values]
    return "".join(json.dumps(event, ensure_ascii=ensure_ascii) + "\n" for event in events)


@pytest.mark.parametrize("ensure_ascii", [True, False])
@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("net", ["950.00", "1,200.00"]),
        ("net", [950, "1,200.00"]),
        ("net", [950, "12,400"]),
        ("net", ["+50.00", "+7"]),
        ("net", [None, "$5.00"]),
        ("net", [None, ["-36,99"]]),
        ("net", ["5.00", "1\u202f200,50\xa0€"]),
        ("net", ["5.00", "500.00 CR"]),
        ("net", ["5.00", "(36.99)"]),
        ("net", ["5.00", "$ -"]),
        ("größe", ["5.00", "CHF 1'200.50"]),
        ("rate", [0.5, "12.5%"]),
        ("amount", ["-20", "+500"]),
        ("amount", ["36,9", "36,99"]),
        ("net", ["36,9", "-36,99"]),
        ("paid", ["7", "36,99"]),
        ("bids", ["7", "36,99"]),
        ("imports", ["950", "12,400"]),
    ],
)
def test_formatted_amount_needs_the_text_option(read, name, values, ensure_ascii):
    content = records(name, values, ensure_ascii=ensure_ascii)
    with pytest.raises(InputError, match=rf"on line 2; .*--text '?order\.{name}"):
        read(content)
    for field in (f"order.{name}", "order"):
        stored = read(content, text=(field,))
        assert [json.loads(message)["order"][name] for message in stored] == values


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("amount", ["+50.00", "-36.99", 7, "1200.00"]),
        ("contact", ["+4915112345678", "+1.4155550100", "4930123", "612 345 678", "+49"]),
        ("offset", ["+0100", "-0500"]),
        ("area", ["(415)", "(212)"]),
        ("host", ["10.100.100.100", "1.234.567"]),
        ("zip", ["12 345", "12345"]),
        ("items", ["1,2", "3"]),
        ("items", ["1,2", "10,11", "3"]),
        ("ports", ["80,443", "22"]),
        ("userIds", ["101,102,103"]),
        ("cpuset", ["0,16"]),
        ("upstream_status", ["200", "502,200"]),
        ("location", ["52,13"]),
        ("maxSurge", ["25%", 1]),
        ("name", ["$5 off"]),
        ("body", ["+1", "$5", "LGTM"]),
        ("replacement", ["$1", "${2}"]),
        ("args", [["$1"]]),
        ("net", ["5.00", "-", "n-a"]),
        ("cpu", ["12%", "7.5%"]),
        ("note", ["$5", "see the invoice", "paid 1,050.00 today", ":", '":"$5', "\ud83d5", "5\0"]),
    ],
)
def test_searchable_amounts_and_other_strings_need_no_option(read, name, values):
    stored = read(records(name, values))
    assert [json.loads(message)["order"][name] for message in stored] == values


@pytest.mark.parametrize("number", [1200.5, "1200.50", 120050])
def test_amount_that_a_record_also_has_as_a_number_needs_no_option(read, number):
    assert read(json.dumps({"total": number, "label": "$1,200.50"}))


def test_refusal_names_every_field_also_in_arrays_with_a_time_and_late_in_a_file(read):
    plain = {"at": "2026-03-24", "items": [{"price": "5.00"}], "fee": 1}
    formatted = {"at": "2026-03-24", "items": [{"price": "1,200.00"}], "fee": "$2"}
    content = "\n".join(map(json.dumps, [*[plain] * 5000, formatted]))
    with pytest.raises(InputError, match="line 5001") as refusal:
        read(content, time="at")
    assert "--text items.price" in str(refusal.value)
    assert "--text fee" in str(refusal.value)


def test_json_in_a_cell_is_checked_too(read):
    content = 'sum,details\n$7,"{""sum"":""1,200.00""}"\n'
    with pytest.raises(InputError, match=r"--text details\.sum "):
        read(content)
    assert read(content, text=("details.sum",)) == read(content, text=("details",))
