"""A count is exact or fails when the log changes under it."""

import json
import uuid

import pytest

from replog.core.types import EntryId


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
