"""Ingestion of a body whose `Content-Type` names a charset."""

import gzip
import json

import pytest
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

from replog.http.routes.ingest import charsets

BINARY_EVENT = {"ce-specversion": "1.0"}


def post(server, body, content_type, headers=None, target="/ingest/t"):
    return server.request("POST", target, body, {"Content-Type": content_type, **(headers or {})})


def stored(server):
    return [json.loads(line)["message"] for line in server.node.lines]


@pytest.mark.parametrize(
    ("charset", "text"),
    [
        ("ISO-8859-1", "Müller"),
        ("windows-1252", "5 €"),
        ("windows-1251", "Олена"),
        ("koi8-u", "Їжак"),
        ("Shift_JIS", "表示"),  # The second byte of 表 is a backslash.
        ("utf-16", "Łukasz 😀"),
        ("UTF-16BE", "Ċ"),  # Its second byte is a line feed.
        ("utf-32le", "Łukasz"),
        ("utf8", "Łukasz"),
    ],
)
def test_text_and_json_are_read_in_the_declared_charset(master, monkeypatch, charset, text):
    monkeypatch.setattr(charsets, "_CHUNK_BYTES", 5)
    lines = f"{text}\r\n{text}".encode(charset)
    document = f'{{"user":"{text}"}}'
    post(master, lines, f"text/plain; charset={charset}")
    post(master, gzip.compress(lines), f"text/csv;charset={charset}", {"Content-Encoding": "gzip"})
    post(master, document.encode(charset), f'application/json; a=b; Charset="{charset}"')
    assert stored(master) == [text, text, text, text, document]


def test_byte_order_mark_of_the_declared_charset_is_dropped(master):
    post(master, "\ufeff{}".encode("utf-16le"), "application/json; charset=utf-16le")
    assert stored(master) == ["{}"]


def test_byte_that_the_charset_does_not_define_is_escaped(master):
    post(master, b"\xfc\x81", "text/plain; charset=windows-1252")
    post(master, b'{"a":"\xfc\x81"}', "application/json; charset=windows-1252")
    assert stored(master) == [r"ü\x81", r'{"a":"ü\\x81"}']


@pytest.mark.parametrize("charset", ["us-ascii", "ANSI_X3.4-1968", ""])
def test_utf8_that_is_labelled_as_ascii_stays_readable(master, charset):
    post(master, "Müller".encode(), f"text/plain; charset={charset}")
    assert stored(master) == ["Müller"]


@pytest.mark.parametrize("charset", ["klingon", "zlib", "rot13", "punycode", "unicode_escape", "é"])
def test_unknown_charset_is_refused(master, charset):
    problem = post(master, b"a", f"text/plain; charset={charset}").problem()
    assert problem["status"] == 415
    assert problem["detail"].startswith("The charset ")
    assert stored(master) == []


def test_utf16_that_is_labelled_as_another_charset_is_refused(master):
    assert post(master, "a".encode("utf-16"), "text/plain; charset=iso-8859-1").status == 400


def test_binary_cloud_event_converts_json_and_keeps_the_bytes_of_other_data(master):
    post(master, b'"\xfc"', "application/json; charset=iso-8859-1", BINARY_EVENT)
    post(master, b"\xfc", "image/png; charset=binary", BINARY_EVENT)
    in_json, opaque = map(json.loads, stored(master))
    assert (in_json["data"], opaque["data_base64"]) == ("ü", "/A==")


def test_charset_does_not_apply_to_protobuf(master):
    request = ExportLogsServiceRequest()
    request.resource_logs.add().scope_logs.add().log_records.add().body.string_value = "ü"
    content_type = "application/x-protobuf; charset=iso-8859-1"
    post(master, request.SerializeToString(), content_type, target="/ingest/t/v1/logs")
    assert json.loads(stored(master)[0])["body"] == "ü"


def test_event_that_was_stored_with_escapes_is_recognized_when_it_is_redelivered(master):
    """Nodes of 1.13.0 ignored the charset, and the keys that they stored still count."""
    headers = {"X-GitHub-Event": "push", "X-GitHub-Delivery": "1"}
    for content_type in ("application/json", "application/json; charset=iso-8859-1"):
        assert post(master, b'{"a":"\xfc"}', content_type, headers).status == 200
    assert len(stored(master)) == 1
