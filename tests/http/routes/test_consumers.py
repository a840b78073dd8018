"""The routes of `/consumers`: their validation, start positions, and what each token may do."""

import asyncio
import json

import httpx2
import msgspec
import pytest

from replog.core.consumers import ConsumerState, StuckEntry
from replog.core.effects import RefusalReason, Refused
from replog.credentials.tokens import TokensFile, add_token
from replog.http.api_schema import parse_json_object
from replog.http.app import create_app
from replog.http.auth import Access
from replog.http.peers.forwarding import Forwarder
from replog.http.problems import HttpError
from replog.http.responses import CompleteResponse
from replog.http.routes.consumers import CommitOffsetRequest
from replog.node.monitoring.status import Role
from tests.http.fake_node import FakeNode

ROLES = {
    "admin": "admin",
    "acme": "read:acme/,consume",
    "globex": "read:globex/,consume,monitor",
    "writer": "append:writer/",
    "reader": "read",
}


class Master:
    """A node with the entries 3 to 5. Each token owns a consumer that has its name."""

    def __init__(self, directory):
        file = str(directory / "tokens")
        self._tokens = {name: add_token(file, name, roles) for name, roles in ROLES.items()}
        self.node = FakeNode()
        self._app = create_app(self.node, access=Access(TokensFile(file)))

    def reset(self):
        vars(self.node).clear()
        self.node.__init__()
        self.node.lines = [b""] * 5
        self.node.first_id = 3
        self.node.commit_watcher.make_visible(5)
        self.node.offsets.stored_consumers = {
            name: ConsumerState(
                3,
                "1-1",
                "a",
                {3: f"{name}'s secret"},
                name,
                stuck=StuckEntry(4, f"{name}'s secret"),
            )
            for name in ROLES
        }

    def request(self, token, method, path, body=None, headers=None):
        async def send():
            async with httpx2.AsyncClient(
                transport=httpx2.ASGITransport(self._app),
                auth=("", self._tokens[token]),
                headers={"content-type": "application/json", **(headers or {})},
            ) as client:
                return await client.request(method, f"http://node/consumers{path}", json=body)

        return asyncio.run(send())


@pytest.fixture(scope="module")
def shared_master(tmp_path_factory):
    return Master(tmp_path_factory.mktemp("consumers"))


@pytest.fixture
def master(shared_master):
    shared_master.reset()
    return shared_master


@pytest.mark.parametrize(
    "field", [field.name for field in msgspec.structs.fields(CommitOffsetRequest)]
)
def test_commit_with_a_value_of_the_wrong_type_names_the_field(field):
    body = json.dumps({"handled_id": 1, field: [{}]}).encode()
    with pytest.raises(HttpError) as raised:
        parse_json_object(body, CommitOffsetRequest, "{}")
    assert raised.value.problem.extensions["field"] == field


@pytest.mark.parametrize(
    ("fields", "offset"),
    [({}, 2), ({"if_new": "now"}, 5), ({"if_new": 4}, 3), ({"handled_id": 0}, 0)],
)
def test_new_consumer_starts_exactly_where_it_asks(master, fields, offset):
    response = master.request("admin", "POST", "/new", {"holder": "a", **fields})
    assert response.json()["handled_id"] == offset


@pytest.mark.parametrize(
    ("method", "body"), [("POST", {"holder": "a", "if_new": 2}), ("PUT", {"handled_id": 1})]
)
def test_start_at_a_trimmed_entry_is_refused(master, method, body):
    assert master.request("admin", method, "/new", body).status_code == 410


def test_plain_commit_keeps_the_failed_entries_and_returns_the_external_offset(master):
    body = {"lease": "1-1", "handled_id": 5, "external_id": 4}
    view = master.request("acme", "PUT", "/acme", body).json()
    assert (list(view["failed"]), view["external_id"]) == (["3"], 4)


@pytest.mark.parametrize("token", ["admin", "acme"])
def test_lease_names_the_present_log(master, token):
    master.node.give_new_log_id("c" * 32, 5)
    assert master.request(token, "POST", "/acme", {"holder": "a"}).json()["log"] == "cccccccc"


@pytest.mark.parametrize("filters", ["topic=orders", 151 * "a", 7], ids=["text", "long", "number"])
def test_commit_with_other_filters_than_checksums_is_refused(master, filters):
    body = {"lease": "1-1", "handled_id": 5, "filters": filters}
    response = master.request("acme", "PUT", "/acme", body)
    assert (response.status_code, response.json()["field"]) == (400, "filters")


def test_commit_names_the_first_entry(master):
    response = master.request("acme", "PUT", "/acme", {"lease": "1-1", "handled_id": 3})
    assert response.json()["first_id"] == 3


@pytest.mark.parametrize(
    ("last_selected", "status", "deferred"), [("3", 200, ["acme"]), ("4", 200, []), ("x", 400, [])]
)
def test_commit_is_deferred_if_its_header_names_no_new_entry(
    master, last_selected, status, deferred
):
    master.node.offsets.stored_consumers["acme"] = ConsumerState(3, "1-1", "a", owner="acme")
    body = {"lease": "1-1", "handled_id": 5}
    response = master.request("acme", "PUT", "/acme", body, {"Replog-Last-Selected": last_selected})
    assert (response.status_code, list(master.node.offsets.deferred)) == (status, deferred)


def test_empty_lease_is_not_taken_for_a_reset(master):
    assert master.request("acme", "PUT", "/acme", {"lease": "", "handled_id": 5}).status_code == 409


# --- tokens -------------------------------------------------------------------------------------

CHANGES = [
    ("PUT", "", {"lease": "1-1", "handled_id": 5}),
    ("POST", "/failed/3/retry", None),
    ("DELETE", "/failed/3", None),
    ("DELETE", "", None),
]


def test_limited_token_lists_only_its_own_consumers(master):
    assert [view["consumer"] for view in master.request("acme", "GET", "").json()] == ["acme"]


@pytest.mark.parametrize(("method", "suffix", "body"), [("GET", "", None), *CHANGES])
def test_consumer_of_another_customer_looks_like_a_missing_one(master, method, suffix, body):
    before = master.node.consumers
    foreign = master.request("acme", method, f"/globex{suffix}", body)
    missing = master.request("acme", method, f"/nobody{suffix}", body)
    assert foreign.text.replace("globex", "nobody") == missing.text
    assert master.node.consumers == before


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize(
    ("token", "visible"), [("reader", set(ROLES)), ("globex", {"globex"}), ("writer", set())]
)
def test_errors_are_shown_only_to_tokens_that_may_read_the_entries(
    master, token, visible, has_failover
):
    master.node.has_failover = has_failover
    response = master.request(token, "GET", "").raise_for_status()
    assert {name for name in ROLES if f"{name}'s secret" in response.text} == visible


def test_response_to_a_retry_has_no_lease_and_no_error_that_the_token_may_not_read(master):
    view = master.request("writer", "POST", "/writer/failed/3/retry").json()
    assert view["failed"] == {"3": ""}
    assert "lease" not in view


# --- forwarding ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "suffix", "body", "is_repeatable"),
    [
        ("PUT", "", {"lease": "1-1", "handled_id": 5}, True),
        ("PUT", "", {"lease": "1-1", "handled_id": 5, "failed": {}}, False),
        ("PUT", "", {"lease": "1-1", "handled_id": 5, "release": True}, False),
        ("POST", "/failed/3/retry", None, False),
        ("DELETE", "", None, False),
    ],
)
def test_forwarded_change_names_its_caller_and_is_repeated_only_if_that_is_harmless(
    master, monkeypatch, *, method, suffix, body, is_repeatable
):
    async def forward(forwarder, scope, make_request, apply_locally, **options):
        assert dict(make_request().headers)[b"replog-caller"] == b"limited:acme"
        assert dict(make_request().headers)[b"replog-last-selected"] == b"3"
        assert options["is_repeatable"] is is_repeatable
        return CompleteResponse(204, [], b"")

    monkeypatch.setattr(Forwarder, "on_master", forward)
    headers = {"Replog-Last-Selected": "3"}
    assert master.request("acme", method, f"/acme{suffix}", body, headers).status_code == 204


def test_retry_is_not_repeated_after_the_master_steps_down(master):
    async def step_down(name, command):
        master.node.role = Role.SECONDARY
        return Refused(RefusalReason.NOT_READY, "it stepped down")

    master.node.apply_consumer_command = step_down
    response = master.request("acme", "POST", "/acme/failed/3/retry")
    assert response.json()["type"] == "/problems/no-answer"


@pytest.mark.parametrize(
    ("token", "name", "fields", "status"),
    [
        ("acme", "acme", {}, 200),
        ("acme", "acme", {"handled_id": 5}, 409),
        ("acme", "acme", {"handled_id": 1}, 410),
        ("acme", "acme", {"failed": {}}, 400),
        ("acme", "acme", {"lease": "1-1"}, 400),
        ("acme", "globex", {}, 404),
        ("admin", "missing", {}, 404),
    ],
)
def test_only_a_valid_and_permitted_skip_lists_the_entry(master, token, name, fields, status):
    report = {"lease": "1-1", "handled_id": 3, "stuck_id": 4, "last_error": "bad"}
    master.request("acme", "PUT", "/acme", report)
    skip = {"handled_id": 4, "skip_stuck": True} | fields
    assert master.request(token, "PUT", f"/{name}", skip).status_code == status
    errors = [state.failed[4] for state in master.node.consumers.values() if 4 in state.failed]
    assert errors == (["bad"] if status == 200 else [])


@pytest.mark.parametrize(
    ("token", "name", "fields", "status"),
    [
        ("acme", "acme", {}, 200),
        ("acme", "acme", {"keep_offset": False}, 410),
        ("acme", "acme", {"lease": "1-1"}, 400),
        ("acme", "acme", {"add_failed": {"6": "beyond the end"}}, 400),
        ("acme", "acme", {"add_failed": None}, 400),
        ("acme", "globex", {}, 404),
        ("admin", "missing", {}, 404),
    ],
)
def test_only_a_valid_and_permitted_addition_extends_the_list(master, token, name, fields, status):
    addition = {"handled_id": 0, "add_failed": {"3": "again", "4": "listed"}, "keep_offset": True}
    assert master.request(token, "PUT", f"/{name}", addition | fields).status_code == status
    changed = [state.failed for state in master.node.consumers.values() if len(state.failed) > 1]
    assert changed == ([{3: "acme's secret", 4: "listed"}] if status == 200 else [])


@pytest.mark.parametrize("added", [{}, {"3": "again"}])
def test_addition_of_nothing_keeps_the_lease_and_does_not_reveal_it(master, added):
    addition = {"handled_id": 0, "add_failed": added, "keep_offset": True}
    assert master.request("admin", "PUT", "/acme", addition).json()["lease"] is None
    assert master.node.consumers["acme"].lease == "1-1"


@pytest.mark.parametrize("field", ["failed", "add_failed"])
@pytest.mark.parametrize("ids", [["x"], [6], range(1, 102)], ids=str)
def test_refusal_of_failed_entries_names_the_field_that_was_sent(master, field, ids):
    body = {"handled_id": 3, field: dict.fromkeys(map(str, ids), "bad")}
    problem = master.request("acme", "PUT", "/acme", body).json()
    assert problem["field"] == field
    assert f'"{field}"' in problem["detail"]
