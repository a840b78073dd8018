"""What the consumer prints of a response that refused an entry."""

import httpx2
import pytest

from replog.tools.webhook.excerpts import find_secrets, make_excerpt

URL = httpx2.URL("https://app:pass%40word@crm.invalid/customer/0123456789abcdef?key=hunter2&v=1")
HEADERS = {"authorization": "Bearer opensesame", "x-version": "2", "content-type": "text/plain"}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{\r\n\t"error": "no"\n}\n', '{ "error": "no" }'),
        ("a\x1b[2J\x00\u202eb\u2028c".encode(), "a?[2J??b c"),
        (b"caf\xe9", "caf\ufffd"),
        pytest.param("é".encode() * 200, "é" * 200, id="longest"),
        pytest.param("é".encode() * 201, "é" * 200 + "...", id="too long"),
    ],
)
def test_excerpt_is_one_short_printable_line(body, expected):
    assert make_excerpt(body, []) == expected


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("Cannot POST /customer/0123456789abcdef?key=hunter2&v=1", "Cannot POST ***?***"),
        (r'"\/customer\/0123456789abcdef"', r'"\/customer\/***"'),
        ("wrong: hunter2, opensesame, pass@word", "wrong: ***, ***, ***"),
        ("the body ends in opensesa", "the body ends in ***"),
        pytest.param("x" * 195 + "opensesame", "x" * 195 + "***", id="at the limit"),
    ],
)
def test_excerpt_hides_the_secrets_of_the_request(body, expected):
    assert make_excerpt(body.encode(), find_secrets(URL, HEADERS)) == expected


def test_excerpt_keeps_ordinary_words_that_the_request_has_too():
    text = "422: the app needs customer_id in line 1, and not as text/plain"
    assert make_excerpt(text.encode(), find_secrets(URL, HEADERS)) == text
