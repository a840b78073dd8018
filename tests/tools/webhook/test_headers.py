"""The options and files of `replog consume --header`."""

import pytest

from replog.tools.webhook.headers import FILE_BYTES_MAX, load_headers


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("ending", ["", "\n\n"])
def test_file_is_read_as_editors_and_shells_save_it(tmp_path, encoding, newline, ending):
    text = f"Authorization: Bearer a:b#c= \n\n \t\n# clé\n#X-Old: 1\n  X-Api-Key:\t@k{ending}"
    file = tmp_path / "crm headers.txt"
    file.write_text(text, encoding=encoding, newline=newline)
    assert load_headers([f"@{file}", "X-Tenant:7"]) == {
        "authorization": "Bearer a:b#c=",
        "x-api-key": "@k",
        "x-tenant": "7",
    }


@pytest.mark.parametrize(
    ("header", "cause"),
    [
        ("", "NAME: VALUE"),
        ("hunter2", "NAME: VALUE"),
        (": hunter2", "NAME: VALUE"),
        ("Bearer hunter2:x", "NAME: VALUE"),
        ('"X-Key: hunter2"', "NAME: VALUE"),
        ("X-Key: hunter2\r\nX-Other: 1", "line break"),
        ("X-Key: hunter2\n", "line break"),
        ("X-Key: hunter2\r", "line break"),
        ("X-Key: hunter2\0", "ASCII"),
        ("X-Key: “hunter2”", "ASCII"),
        ("hunter2:", "no value"),
        ("Authorization: Bearer ", "no value"),
        ("x-first: hunter2", "same name as --header number 1"),
        ("Host: hunter2", "cannot set host"),
        ("Content-Length : 1", "cannot set content-length"),
        ("Transfer-Encoding: chunked", "cannot set transfer-encoding"),
        ("Webhook-Id: hunter2", "cannot set webhook-id"),
        ("Webhook-Timestamp: 1", "cannot set webhook-timestamp"),
        ("WEBHOOK-SIGNATURE: hunter2", "cannot set webhook-signature"),
    ],
)
def test_bad_header_is_refused_by_its_position_and_not_quoted(header, cause):
    with pytest.raises(ValueError, match=f"^--header number 2 .*{cause}") as raised:
        load_headers(["X-First: 1", header])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (None, "cannot read"),
        (b"", "no headers"),
        (b"\xef\xbb\xbf\r\n# hunter2\r\n", "no headers"),
        (b"\nX-Key: wrapped\n hunter2\n", "line 3 .* NAME: VALUE"),
        (b"X-Key: hunter2\rX-Other: 1\n", "line 1 .* line break"),
        (b"X-Key: hunter2\xff\n", "line 1 .* ASCII"),
        pytest.param(b"X-Key: " + b"x" * FILE_BYTES_MAX, "larger than", id="too large"),
    ],
)
def test_bad_file_is_named_and_not_quoted(tmp_path, content, cause):
    file = tmp_path / "headers"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(ValueError, match=cause) as raised:
        load_headers([f"@{file}"])
    assert str(file) in str(raised.value)
    assert "hunter2" not in str(raised.value)
