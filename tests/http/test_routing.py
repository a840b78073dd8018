"""The rights, `Allow` headers and known parameters that derive from the route declarations."""

import re

import pytest

from replog.credentials.tokens import Right
from replog.http.app import create_app
from replog.http.routing import Route, RouteTable
from tests.http.fake_node import FakeNode

ROUTES = create_app(FakeNode()).routes

POLICY = {
    None: "GET /livez, GET /readyz, GET /docs, GET /openapi.json, GET /problems, GET /problems/1, "
    "GET /console",
    Right.READ: "GET /logs, GET /logs/1, GET /logs/stream, GET /topics, GET /segments, "
    "GET /segments/1, GET /logs/counts",
    Right.APPEND: "POST /logs, POST /ingest/1, GET /logs/1/acks, GET /logs/acks",
    Right.CONSUME: "POST /consumers/1, PUT /consumers/1, DELETE /consumers/1, "
    "POST /consumers/1/failed/1/retry, DELETE /consumers/1/failed/1",
    Right.MONITOR: "GET /, GET /health, GET /delay, GET /cluster, GET /members, GET /metrics, "
    "GET /consumers, GET /consumers/1, GET /origins",
    Right.ADMIN: "PUT /delay, POST /members, DELETE /members, PUT /members/master, POST /trim",
    Right.NODE: "GET /replication",
}


def example_path(route):
    return re.sub(r"\{.*?\}", "1", route.path)


def test_every_route_requires_the_right_that_the_policy_gives_it():
    expected = {request: right for right, text in POLICY.items() for request in text.split(", ")}
    actual = {}
    for route in ROUTES:
        path = example_path(route)
        right = actual[f"{route.method.replace('HEAD', 'GET')} {path}"] = route.right
        assert ROUTES.required_right(route.method, path) is right, route
        if route.method == "GET":
            assert ROUTES.required_right("HEAD", path) is right, route
    assert actual == expected


@pytest.mark.parametrize(
    ("method", "path", "right"),
    [
        ("GET", "/nothing", Right.MONITOR),
        ("POST", "/health", Right.ADMIN),
        ("GET", "/trim", Right.MONITOR),
        ("POST", "/livez/1", None),
        ("OPTIONS", "/logs", Right.READ),
        ("DELETE", "/logs/1", Right.APPEND),
        ("GET", "/logs/1/2/acks", Right.APPEND),
        ("GET", "/ingest/audit", Right.APPEND),
        ("POST", "/consumers", Right.CONSUME),
        ("POST", "/replication", Right.NODE),
        ("GET", "/replication/1", Right.MONITOR),
    ],
)
def test_request_without_a_route_requires_the_right_of_the_most_similar_one(method, path, right):
    assert ROUTES.find(method, path) is None
    assert ROUTES.required_right(method, path) is right


def test_route_does_not_inherit_the_right_of_a_route_with_the_same_prefix():
    table = RouteTable([*ROUTES, Route("GET", "/livez/secrets", Right.ADMIN, None, None)])
    assert table.required_right("HEAD", "/livez/secrets") is Right.ADMIN


def test_path_with_a_trailing_newline_matches_no_route(master):
    """A regular expression's `$` would match it, although it needs only the monitor right."""
    for path in ("/topics", "/segments", "/health"):
        assert master.request("GET", f"{path}%0A").status == 404, path


def test_every_read_refuses_an_undeclared_query_parameter(master):
    for route in ROUTES:
        if route.method == "GET":
            problem = master.request("GET", f"{example_path(route)}?nonsense=1").problem()
            assert problem["type"] == "/problems/bad-parameter", route
