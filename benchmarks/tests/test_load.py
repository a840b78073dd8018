"""The HTTP load generator finds the end of a response and detects success."""

import pytest

from benchmarks.load import Round
from tests.support.connection import response_end

CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
PENDING = b"HTTP/1.1 202 Accepted\r\ncontent-length: 2\r\n\r\n{}"
RESPONSES = {
    "length last": b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
    "length first": b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\ndate: now\r\n\r\n{}",
    "one chunk": CHUNKED + b"2\r\n[]\r\n0\r\n\r\n",
    "no chunks": CHUNKED + b"0\r\n\r\n",
    "pending": PENDING,
}


@pytest.mark.parametrize("response", RESPONSES.values(), ids=RESPONSES)
def test_end_of_a_response_is_found_however_it_is_split(response):
    for stop in range(len(response)):
        assert response_end(response[:stop]) == 0, response[:stop]
    assert response_end(response) == len(response)
    assert response_end(response + response[:5]) == len(response)


def test_only_status_200_counts_as_success():
    result = Round()
    for response in RESPONSES.values():
        result.record("", response, 0.1)
    assert (len(result.latencies_s), result.failures, result.first_failure) == (4, 1, PENDING)
