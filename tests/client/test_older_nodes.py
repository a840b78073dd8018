"""Which refusals the client blames on the release of a node."""

import json

import pytest

from replog.client.older_nodes import OutdatedNodeError
from replog.client.retries.responses import PermanentFailure, TryOtherNode, classify_response
from replog.client.wire import PROBLEM_JSON, NodeResponse

OLDER_REFUSALS = [
    ("times", 'The parameter "times" is unknown: this call takes from, limit.'),
    ("with", 'The parameter "with" is unknown: this call takes from and limit.'),
    ("topic", 'The parameter "topic" is unknown: this call takes from and limit.'),
    (
        "topic",
        'The parameter topic is "t*", and must be the name of a topic, at most …, or * alone.',
    ),
    ("where", 'The parameter where is "a>=1", but the only operator is =. Use it.'),
]


def classify(**fields):
    body = json.dumps({"type": "/problems/bad-parameter", **fields}).encode()
    return classify_response(NodeResponse("http://a", 400, {"content-type": PROBLEM_JSON}, body))


def assert_outdated(outcome):
    assert isinstance(outcome, TryOtherNode)
    assert isinstance(outcome.error, OutdatedNodeError)
    assert "Upgrade the node" in str(outcome.error)


@pytest.mark.parametrize(("parameter", "detail"), OLDER_REFUSALS)
def test_refusal_without_a_code_is_judged_by_its_text(parameter, detail):
    assert_outdated(classify(parameter=parameter, detail=detail))
    assert isinstance(classify(parameter=parameter, detail="It is wrong."), PermanentFailure)


@pytest.mark.parametrize(("parameter", "detail"), OLDER_REFUSALS)
def test_refusal_with_a_code_is_judged_by_the_code_alone(parameter, detail):
    assert_outdated(classify(parameter=parameter, detail="It is wrong.", code="unknown"))
    outcome = classify(parameter=parameter, detail=detail, code="invalid")
    assert isinstance(outcome, PermanentFailure)
