"""The field indexes and filtered consumers that 1.13.0 stored under its own rules of a search."""

import json
from urllib.parse import urlencode

import pytest

from replog import OptionsChangedError, RequestError
from tests.support.cluster import MASTER, S1, S2
from tests.support.field_index import wait_for_field_index
from tests.support.previous_release import MixedCluster
from tests.support.tools import needs

pytestmark = [needs("openssl"), pytest.mark.slow]

OLD_RULES = "1.13.0"
EVENTS = [
    '{"amount":100,"at":"2026-02-28T00:00:00Z","admin":"ann","zip":"1234","who":" ann"}',
    '{"amount":"100.00","at":"2026-02-28T10:00:00Z","admin":null,"zip":"1234.0","who":"ann"}',
    '{"amount":1e2,"at":"2026-03-01T10:00:00Z"}',
]
ANSWERS = {
    "amount=100": ([1], [1, 2, 3]),
    "amount=1e2": ([1, 3], [1, 3]),
    'amount="100.00"': ([1, 2], [1, 2, 3]),
    "at<=2026-02-28": ([1], [1, 2]),
    "at<2026-03-01": ([1, 2], [1, 2]),
}
"""The events that each condition finds under the old rules, and under the new ones."""

CONSUME = """
import json, logging, sys
from replog import Client
logging.basicConfig(level="WARNING", stream=sys.stdout)
handled = {}
with Client.from_env() as client:
    for name, where in json.loads(sys.argv[1]).items():
        ids = handled[name] = []
        client.consume(name, lambda entry: ids.append(entry.id), where=where, until_now=True)
print(json.dumps(handled))
"""


def upgrade(cluster):
    for node in cluster.nodes:
        cluster.stop(node)
    cluster.previous = set()
    cluster.start_all().wait_voting()
    cluster.wait_for_equal_logs()


def append(cluster, message):
    """Append without the client, which refuses these nodes."""
    body = json.dumps({"message": message, "w": "all"})
    cluster.request(cluster.current_master(), "POST", "/logs", body).raise_for_status()


def search(cluster, node, condition):
    response = cluster.request(node, "GET", f"/logs?{urlencode({'where': condition})}")
    return [entry["id"] for entry in response.raise_for_status().json()]


def test_upgraded_node_does_not_trust_the_old_index(tmp_path):
    def assert_rules(node):
        """Search before the node can have rebuilt its index, and again after it has."""
        column = 0 if node in cluster.previous else 1
        expected = {condition: answers[column] for condition, answers in ANSWERS.items()}
        for _ in range(2):
            assert {text: search(cluster, node, text) for text in ANSWERS} == expected
            wait_for_field_index(cluster, node, len(EVENTS))
        return min(cluster.node[node].data.glob("index/*.fields.index")).read_bytes()

    with MixedCluster(tmp_path, previous=(MASTER, S1, S2), version=OLD_RULES) as cluster:
        cluster.start_all().wait_voting()
        for event in EVENTS:  # Each gets its own group of the index.
            append(cluster, event + " " * 10_000)
        for _ in range(20):  # These seal the first segment.
            append(cluster, " " * 1_000_000)
        cluster.wait_for_equal_logs()
        old_index = assert_rules(S1)

        upgrade(cluster)
        assert assert_rules(S1) != old_index


def test_stored_consumers_resume_under_the_new_rules_or_stop_with_the_cause(tmp_path):
    filters = {
        "amount": ["amount=100"],
        "day": ["at<=2026-02-28"],
        "admin": ["admin!=null"],
        "zip": {"zip": "1234"},
        "who": {"who": " ann"},
        "slip": ["amount>=1,000"],
    }
    with MixedCluster(tmp_path, previous=(MASTER, S1, S2), version=OLD_RULES) as cluster:
        cluster.start_all().wait_voting()
        for event in EVENTS:
            append(cluster, event)
        before = json.loads(cluster.run_previous("-c", CONSUME, json.dumps(filters)))
        assert (before["amount"], before["day"], before["admin"]) == ([1], [1], [1, 3])

        upgrade(cluster)
        with cluster.client() as client:
            client.append_many(EVENTS, w="all")

            def consume(name, where):
                ids = []
                client.consume(
                    name, lambda entry: ids.append(entry.id), where=where, until_now=True
                )
                return ids

            with pytest.raises(RequestError, match="amount>=1000"):
                consume("slip", filters.pop("slip"))
            after = {name: consume(name, where) for name, where in filters.items()}
            assert after == {
                "amount": [4, 5, 6],
                "day": [4, 5],
                "admin": [4],
                "zip": [4],
                "who": [4],
            }
            # The refused consumer has kept its offset, which its corrected filter must confirm.
            with pytest.raises(OptionsChangedError, match="set slip --from 4`"):
                consume("slip", ["amount>=100"])
            client.set_consumer("slip", 4)
            assert consume("slip", ["amount>=100"]) == [4, 5, 6]
