"""The wire formats of a stream."""

from replog.http.routes.read.stream_format import encode_sse_events, ids_as_cursors


def test_subscribers_with_cursors_share_one_copy_of_a_chunk():
    events = encode_sse_events(b'{"id":7,"message":"id: 8"}\n')
    with_cursors = ids_as_cursors(events, b"abc")
    assert with_cursors == b'id: 7-abc\ndata: {"id":7,"message":"id: 8"}\n\n'
    assert ids_as_cursors(events, b"abc") is with_cursors
