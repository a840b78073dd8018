"""Retry decisions for each kind of response, with a manual clock."""

import re

import pytest

from replog.client import errors
from replog.client.errors import (
    ERROR_CLASS_BY_PROBLEM,
    NotANodeError,
    OtherLogError,
    ProblemError,
    RequestError,
    TooLargeError,
    UnavailableError,
    UnreachableError,
)
from replog.client.retries.backoff import RetryBudget
from replog.client.retries.responses import (
    PermanentFailure,
    RetryLater,
    TryOtherNode,
    classify_response,
)
from replog.client.retries.retry import most_informative_error
from replog.client.wire import NodeResponse, TransportFailure
from replog.http.problems import PROBLEMS, ProblemDetails

URL = "http://a"
ELSEWHERE = {
    *("not-the-master", "ask-the-master", "superseded", "log-found-elsewhere", "trimmed"),
    *("unauthorized", "forbidden"),
}


class Clock:
    def __init__(self, *, jitter=0.0):
        self.now = 100.0
        self._jitter = jitter

    def clock(self):
        return self.now

    def jitter(self):
        return self._jitter

    def budget(self, retry_for_s):
        return RetryBudget(self, retry_for_s=retry_for_s)


def problem_response(name, **members):
    made = ProblemDetails(PROBLEMS[name], "detail", members)
    body = made.body()
    headers = {key.decode(): value.decode() for key, value in made.all_headers(body)}
    return NodeResponse(URL, made.status, headers, body)


@pytest.mark.parametrize("name", sorted(PROBLEMS.keys() - {"other-log"}))
def test_every_problem_type_is_classified_by_its_retry_metadata(name):
    outcome = classify_response(problem_response(name))
    assert not isinstance(outcome, NodeResponse)
    assert isinstance(outcome.error, ProblemError)
    assert outcome.error.problem.name == name
    assert isinstance(outcome, TryOtherNode) == (name in ELSEWHERE)
    is_in_doubt = name in {"internal-error", "outcome-unknown", "no-answer"}
    if isinstance(outcome, RetryLater) or is_in_doubt:
        assert PROBLEMS[name].is_retryable or is_in_doubt
        assert outcome.after_s == (PROBLEMS[name].retry_after_s or 0)
        assert outcome.may_be_stored == is_in_doubt
    elif isinstance(outcome, PermanentFailure):
        assert not PROBLEMS[name].is_retryable


def test_other_log_problem_maps_to_other_log_error():
    outcome = classify_response(problem_response("other-log", log="1f3a9c2b"))
    assert isinstance(outcome, TryOtherNode)
    assert isinstance(outcome.error, OtherLogError)
    assert str(outcome.error) == f"{URL}: detail"


def test_error_hierarchy_mirrors_the_problem_types():
    assert set(ERROR_CLASS_BY_PROBLEM) <= set(PROBLEMS)
    for name, kind in ERROR_CLASS_BY_PROBLEM.items():
        status = PROBLEMS[name].status
        parent = RequestError if status < 500 and status != 429 else UnavailableError
        assert issubclass(kind, parent) or name == "internal-error"
    named = {
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, ProblemError)
    }
    named = {kind for kind in named if not issubclass(kind, errors.OtherLogError)}
    assert named - set(ERROR_CLASS_BY_PROBLEM.values()) == {
        ProblemError,
        RequestError,
        UnavailableError,
        errors.InvalidNameError,  # The client raises these two without asking a node.
        errors.InvalidParameterError,
        errors.SumError,  # It is the bad-parameter that names an entry.
    }


def test_proxy_error_is_retried_and_leaves_the_append_in_doubt():
    for status in (408, 429, 500, 502, 503, 504, 520, 524, 599):
        for media_type, body in (
            ("text/html", b"<html>"),
            ("application/problem+json", b'{"type":"about:blank","title":"Gateway Timeout"}'),
            ("application/problem+json", b'{"type":"https://rfc.example/502","retryable":true}'),
            ("application/problem+json", b'{"title":"Bad Gateway"}'),
        ):
            headers = {"retry-after": "1", "content-type": media_type}
            outcome = classify_response(NodeResponse(URL, status, headers, body))
            assert isinstance(outcome, RetryLater), (status, body)
            assert isinstance(outcome.error, UnreachableError)
            assert (outcome.after_s, outcome.may_be_stored) == (1.0, True)


@pytest.mark.parametrize(
    "response",
    [
        NodeResponse(URL, 404, {}, b"nothing here"),
        NodeResponse(URL, 301, {}, b""),
        NodeResponse(URL, 501, {}, b"Unsupported method"),
        NodeResponse(URL, 400, {"content-type": "application/problem+json"}, b"{"),
        NodeResponse(URL, 400, {"content-type": "application/problem+json"}, b"[1]"),
    ],
)
def test_response_from_a_non_node_moves_on_to_another_node(response):
    outcome = classify_response(response)
    assert isinstance(outcome, TryOtherNode)
    assert isinstance(outcome.error, NotANodeError)


@pytest.mark.parametrize(
    ("url", "status", "location", "way_out"),
    [
        (URL, 401, None, "put the credentials in the URL, as https://user:password@host"),
        (URL, 404, None, "check the URL's port and path"),
        (URL, 413, None, "proxy's limit .nginx: client_max_body_size 17m., or append smaller"),
        (URL, 502, None, "cannot reach the node: is the node running"),
        (URL, 504, None, "nginx: proxy_read_timeout"),
        (URL, 418, None, "check that the URL points to a replog node"),
        ("http://a", 301, "https://a/logs?last=1", "use the URL https://a, to which"),
        ("http://a/log", 308, "/new/logs/7/acks", "use the URL http://a/new, to which"),
        ("http://a/log/logs", 404, None, "use the URL http://a/log, without /logs"),
        (
            "http://a",
            302,
            "https://login.example/?to=a",
            "it redirects to https://login.example/.to=a",
        ),
    ],
)
def test_error_for_a_non_node_response_suggests_a_fix(url, status, location, way_out):
    headers = {} if location is None else {"location": location}
    outcome = classify_response(NodeResponse(url, status, headers, b"<html>"))
    assert not isinstance(outcome, NodeResponse)
    assert re.search(
        f"{url} answered {status}, which is not a replog response: .*{way_out}", str(outcome.error)
    )


def test_a_body_that_is_too_large_for_a_proxy_is_not_sent_again():
    outcome = classify_response(NodeResponse(URL, 413, {}, b"<html>"))
    assert isinstance(outcome, PermanentFailure)
    assert isinstance(outcome.error, TooLargeError)


def test_pauses_double_up_to_two_seconds():
    budget = Clock().budget(None)
    pauses = [budget.next_backoff_s() for _ in range(8)]
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]
    budget.reset()
    assert budget.next_backoff_s() == 0.05


def test_jitter_halves_a_pause_at_most_and_respects_retry_after():
    budget = Clock(jitter=1.0).budget(None)
    assert budget.next_backoff_s() == 0.025
    assert budget.next_backoff_s(at_least_s=5.0) == 5.0


def test_retry_budget_starts_at_the_first_failure_and_allows_a_final_attempt():
    clock = Clock()
    budget = clock.budget(10.0)
    clock.now += 1000  # a slow response is not a failure
    assert budget.next_backoff_s() == 0.05
    clock.now += 9.5
    assert budget.next_backoff_s(at_least_s=5.0) == pytest.approx(0.5)
    clock.now += 0.5
    assert budget.next_backoff_s() is None
    budget.record_contact()
    assert budget.next_backoff_s() is not None


def test_call_timeout_takes_precedence_over_the_retry_budget():
    clock = Clock()
    budget = RetryBudget(clock, retry_for_s=None, within_s=1.0)
    clock.now += 0.98
    assert budget.next_backoff_s() == pytest.approx(0.02)
    clock.now += 0.02
    assert budget.next_backoff_s() is None


def test_most_informative_error_is_chosen_among_failures():
    silence = classify_response(TransportFailure(URL, "x", may_have_arrived=False))
    damaged = classify_response(problem_response("damaged"))
    secondary = classify_response(problem_response("not-the-master", master=None))
    assert isinstance(silence, RetryLater)
    assert isinstance(damaged, RetryLater)
    assert isinstance(secondary, TryOtherNode)
    assert most_informative_error([secondary.error, damaged.error, silence.error]) is damaged.error
    assert most_informative_error([secondary.error, silence.error]) is silence.error
