"""What a node or the network may return for an append of entry 7, for use with `Stepper`."""

import json

from replog.client.wire import NodeResponse, TransportFailure
from tests.client.stepper import A

PROBLEM = {"content-type": "application/problem+json"}
PENDING = NodeResponse(
    A, 202, {}, b'{"log":{"id":7,"message":"x"},"required":2,"acks":["http://a"]}'
)
REPLAYED = NodeResponse(A, 200, {"log-acks": "2/2", "idempotency-replayed": "true"}, PENDING.body)
BROKEN = TransportFailure(A, "broken off", may_have_arrived=True)
REFUSED = TransportFailure(A, "refused", may_have_arrived=False)


def acks_response(*, is_met, node_id="a"):
    nodes = [{"url": A, "node_id": node_id}, *([{"url": "http://b"}] if is_met else [])]
    body = {"id": 7, "required": 2, "met": is_met, "acks": nodes}
    return NodeResponse(A, 200, {}, json.dumps(body).encode())


def precondition_failed(last_id):
    body = {"type": "/problems/precondition-failed", "last_id": last_id}
    return NodeResponse(A, 412, PROBLEM, json.dumps(body).encode())
