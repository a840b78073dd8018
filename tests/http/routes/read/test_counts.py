"""The response of a count, which is exact or fails, also when the log changes under it."""

import json
import uuid
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import quote

import pytest

from replog.core.types import EntryId
from replog.credentials.tokens import UNRESTRICTED
from replog.http.auth import Access
from replog.node.reading import block_columns
from replog.query import tallies
from replog.storage.format.lines import encode_message, entry_line


@pytest.fixture
def topic():
    """The server is shared, and would answer from another test's cached count."""
    return uuid.uuid4().hex


@pytest.fixture
def node(master, topic):
    node = master.node
    node.lines = [b'{"id":%d,"message":"x"}\n' % entry_id for entry_id in range(1, 6)]
    node.topic_index.by_id = dict.fromkeys(range(1, 6), topic)
    return node


def change_during_count(node, monkeypatch, **attributes):
    ids = node.topic_index.ids

    def change_and_list(*arguments, **options):
        vars(node).update(attributes)
        return ids(*arguments, **options)

    monkeypatch.setattr(node.topic_index, "ids", change_and_list)


def test_count_from_the_log_start_begins_again_after_a_trim(master, node, topic, monkeypatch):
    change_during_count(node, monkeypatch, first_id=EntryId(4))
    body = json.loads(master.request("GET", f"/logs/counts?topic={topic}").body)
    assert (body["total"], body["trimmed"]) == (2, True)


def test_count_from_an_id_fails_after_a_trim_of_that_entry(master, node, topic, monkeypatch):
    change_during_count(node, monkeypatch, first_id=EntryId(4))
    assert master.request("GET", f"/logs/counts?topic={topic}&from=2").status == 410


def test_count_fails_if_the_log_gets_another_id(master, node, topic, monkeypatch):
    change_during_count(node, monkeypatch, log_id="f" * 32)
    response = master.request("GET", f"/logs/counts?topic={topic}")
    assert response.problem()["type"] == "/problems/not-ready"


@pytest.fixture
def count_payments(master, node, topic, monkeypatch):
    monkeypatch.setattr(node.topic_index, "head", SimpleNamespace(last_id=5), raising=False)
    payments = [
        {"shop": "1", "currency": "EUR", "amount": "10.50"},
        {"shop": "1", "currency": "USD", "amount": 1.5},
        {"shop": 1, "amount": -3},
        {"shop": 1, "currency": "EUR", "amount": None},
        {"currency": "EUR", "amount": 100},
    ]
    node.lines = [
        entry_line(EntryId(entry_id), encode_message(json.dumps(payment)))
        for entry_id, payment in enumerate(payments, 1)
    ]
    return lambda query: master.request("GET", f"/logs/counts?topic={topic}&{query}")


def test_response_has_sums_and_inner_groups(count_payments):
    body = json.loads(count_payments("field=shop&split=currency&sum=amount").body)
    assert (body["total"], body["sum"], body["missing"], body["distinct"]) == (5, "109.00", 1, 2)
    number, string = body["groups"]
    assert number == {
        "value": 1,
        "count": 2,
        "sum": "-3",
        "missing": 1,
        "distinct": 1,
        "groups": [{"value": "EUR", "count": 1, "sum": "0"}],
    }
    assert string == {
        "value": "1",
        "count": 2,
        "sum": "12.00",
        "missing": 0,
        "distinct": 2,
        "groups": [
            {"value": "EUR", "count": 1, "sum": "10.50"},
            {"value": "USD", "count": 1, "sum": "1.5"},
        ],
    }


def test_response_lacks_the_keys_that_were_not_asked_for(count_payments):
    body = json.loads(count_payments("field=currency&limit=1").body)
    assert "sum" not in body
    assert body["groups"] == [{"value": "EUR", "count": 3}]


def test_limit_applies_only_to_the_outer_groups(count_payments):
    [group] = json.loads(count_payments("field=currency&split=shop&limit=1").body)["groups"]
    assert group["groups"] == [{"value": 1, "count": 1}, {"value": "1", "count": 1}]


def test_value_that_cannot_be_added_is_refused_with_its_id(count_payments):
    problem = count_payments("sum=currency&from=3").problem()
    assert (problem["status"], problem["parameter"], problem["id"]) == (400, "sum", 4)
    assert "entry 4" in problem["detail"]


def test_advised_condition_leaves_out_text_and_keeps_every_number(node, count_payments):
    node.lines[1] = entry_line(EntryId(2), encode_message('{"amount":"n/a"}'))
    _, condition, _ = count_payments("sum=amount").problem()["detail"].split('"')
    body = json.loads(count_payments(f"sum=amount&where={quote(condition)}").body)
    assert body["sum"] == "107.50"


def test_entry_that_no_page_can_hold_is_refused_with_its_id(count_payments, monkeypatch):
    monkeypatch.setattr(tallies, "GROUPS_MAX", 1)
    problem = count_payments("field=shop&split=currency&from=2&scan_for=9").problem()
    assert (problem["status"], problem["parameter"], problem["id"]) == (400, "split", 2)


def test_link_repeats_the_conditions_without_making_them_longer(count_payments, monkeypatch):
    monkeypatch.setattr(tallies, "GROUPS_MAX", 1)
    choices = "".join(f"&where=shop|={number}" for number in range(400))
    response = count_payments(f"field=currency&scan_for=9{choices}")
    assert choices in response.headers["link"]


def test_token_names_share_no_cached_values(count_payments, monkeypatch):
    values_at = Mock(wraps=block_columns.values_at)
    monkeypatch.setattr(block_columns, "values_at", values_at)
    has_decoded = []
    for name in ("ann", "ann", "bob"):
        monkeypatch.setattr(Access, "holder", Mock(return_value=replace(UNRESTRICTED, name=name)))
        assert count_payments("field=currency").status == 200
        has_decoded.append(values_at.called)
        values_at.reset_mock()
    assert has_decoded == [True, False, True]


@pytest.mark.parametrize("query", ["split=shop", "split=a[0]&field=shop", "sum=a>1", "sum="])
def test_split_without_groups_and_a_bad_path_are_refused(count_payments, query):
    problem = count_payments(query).problem()
    assert (problem["status"], problem["parameter"]) == (400, query.partition("=")[0])
