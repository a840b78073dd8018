"""Encoded batches round-trip, and verification rejects any altered or truncated batch."""

import json
import re
from array import array

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from replog.core.errors import FormatError
from replog.core.types import GENESIS, EntryId, Epoch, Head
from replog.storage.format import batches as module
from replog.storage.format.batches import (
    GENESIS_BOUNDARY,
    STRICT_ENTRY_LINE_PATTERN,
    BadBatch,
    BatchWalker,
    are_entry_lines_canonical,
    encode_batch,
    iter_batch_spans,
)
from replog.storage.format.lines import (
    SizeLimitError,
    encode_message,
    encode_messages,
    entry_line,
    entry_lines,
    format_time,
    header_line,
    last_entry_id,
    parse_time,
)
from replog.storage.format.trailers import (
    PLAIN_TRAILER_PATTERN,
    TrailerFields,
    parse_origin,
    parse_trailer,
)
from replog.storage.reading.reader import without_trailers
from replog.storage.recovery.recovery import looks_complete
from tests.support import format1
from tests.support.receiver import scan_run
from tests.support.sampling import sample
from tests.support.single_segment import APPENDS, LOG, SMALL, START_MS, Append, make, scan, verify
from tests.support.spellings import (
    SPELLED_STRINGS,
    canonical_spelling,
    strings_with_each_byte_and_escape,
)

# --- round trips --------------------------------------------------------------------------

ESCAPES = {chr(code): f"\\u{code:04x}" for code in range(0x20)}
ESCAPES |= {'"': '\\"', "\\": "\\\\", "\b": "\\b", "\t": "\\t"}
ESCAPES |= {"\n": "\\n", "\f": "\\f", "\r": "\\r"}


def canonical(text):
    """Encode text by the rule in docs/internals/storage-format.md."""
    escaped = re.sub(r'["\\\x00-\x1f]', lambda found: ESCAPES[found[0]], text)
    return f'"{escaped}"'.encode()


@pytest.mark.parametrize(
    ("authors", "by"),
    [
        ((), ()),
        (((1, "orders"),), "orders"),
        (((2, "orders"),), ((2, "orders"),)),
        (((1, "web"), (2, None)), ((1, "web"), (2, None))),
        (((1, 'Zoë "Z"'),), 'Zoë "Z"'),
    ],
)
@pytest.mark.parametrize("salt", [b"", bytes(range(16))])
def test_trailer_records_authors_and_salt(authors, by, salt):
    options = {"keys": {2: "k"}, "topics": {"orders": (2,)}}
    batch = encode_batch(
        after=GENESIS,
        messages=[b'"a"', b'"b"'],
        epoch=Epoch(1),
        committed_id=EntryId(0),
        time_ms=START_MS,
        header=header_line(LOG, EntryId(1), bytes(32)),
        fields=TrailerFields(authors=authors, salt=salt, **options),
    )
    [span] = verify(batch.payload).batches
    assert (dict(span.keys), dict(span.topics)) == (options["keys"], options["topics"])
    trailer = batch.payload[span.entries_stop : span.stop]
    origin = parse_origin(trailer)
    assert (origin.by, origin.salt, origin.authors) == (by, salt.hex(), authors)
    assert bool(PLAIN_TRAILER_PATTERN.fullmatch(trailer)) == trailer.isascii()
    assert parse_trailer(trailer).topics == span.topics


@pytest.mark.parametrize("by", ["7", '{"a":[1]}', '[[1,"a",2]]'])
def test_malformed_authors_or_salt_are_stored_but_ignored(by):
    def origin(rest):
        line = format1.batch(b"", first=1, last=1, prev=bytes(32), rest=rest).payload
        return replace(parse_origin(line), hash="")

    topics = ',"topics":{"a":[1]}'
    assert origin(f',"by":{by},"salt":"AB"{topics}') == origin(topics)


@given(
    appends=APPENDS,
    seal=st.booleans(),
    position=st.floats(0, 1, exclude_max=True),
    flips=st.integers(0, 255),
    turn_bytes=st.integers(1, 400),
)
@settings(deadline=None)
def test_random_batches_round_trip(appends, seal, position, flips, turn_bytes):
    payload, heads = make(appends, seal=seal and bool(appends[-1].texts))
    run = verify(payload)
    assert [span.head for span in run.batches] == heads[1:]
    assert (run.stop.head, run.stop.offset) == (heads[-1], len(payload))
    assert run.seals_segment == (seal and bool(appends[-1].texts))
    assert [span.prev for span in run.batches] == [head.hash for head in heads[:-1]]
    assert [span.start for span in run.batches] == [0, *(span.stop for span in run.batches[:-1])]
    texts = [text for append in appends for text in append.texts]
    entries = b"".join(payload[span.entries_start : span.entries_stop] for span in run.batches)
    assert entries == b"".join(
        entry_line(EntryId(number), canonical(text)) for number, text in enumerate(texts, 1)
    )
    assert [json.loads(entry)["message"] for entry in entries.split(b"\n")[:-1]] == texts
    for append, span in zip(appends, run.batches, strict=True):
        assert dict(span.keys) == {span.first_id + n: key for n, key in (append.keys or {}).items()}
        assert dict(span.topics) == dict.fromkeys(append.topics or {}, (span.first_id,))
        assert looks_complete(payload[span.start :])
    assert tuple(iter_batch_spans(payload)) == run.batches
    assert without_trailers(payload[run.batches[0].entries_start :]) == entries

    middle = run.batches[int(position * len(run.batches))]
    first = verify(payload[: middle.stop])
    assert first.stop.head == middle.head
    if middle.stop < len(payload):
        second = scan_run(
            payload[middle.stop :],
            after=middle.head,
            log_id=LOG,
            last_time=first.stop.time,
            starts_segment=False,
        )
        assert second.require_valid().stop.head == heads[-1]
    torn = middle.start + int(position * (middle.stop - middle.start))
    assert not looks_complete(payload[middle.start : torn])
    assert_same_in_steps(payload, int(position * len(payload)), flips, turn_bytes)


def assert_same_in_steps(payload, at, flips, turn_bytes):
    """Assert that incremental verification gives the same result as a single pass."""
    changed = payload[:at] + bytes([payload[at] ^ flips]) + payload[at + 1 :]
    walk = BatchWalker(changed, GENESIS_BOUNDARY, log_id=LOG)
    stop = -1
    while walk.verify_next(turn_bytes):
        assert walk.stop > stop, "each step verifies at least one batch"
        stop = walk.stop
    assert walk.result() == scan(changed)
    assert not walk.verify_next(turn_bytes), "nothing is left to verify"


def test_verification_step_respects_its_size_but_covers_at_least_one_batch():
    payload, heads = make([Append((text,)) for text in ("a", "b", "c" * 1000, "d")])
    walk = BatchWalker(payload, GENESIS_BOUNDARY, log_id=LOG)
    assert walk.verify_next(1000)
    assert walk.result().stop.head == heads[2]
    assert not walk.next_batch_fits_in(1000)
    assert walk.next_batch_fits_in(1100)
    assert walk.verify_next(1000)
    assert walk.result().stop.head == heads[3]
    assert not walk.verify_next(1000)
    assert walk.result().stop.head == heads[4]


def test_independent_encoder_produces_the_same_bytes():
    payload, _ = make(SMALL)
    prev = bytes(32)
    for number, (first, lines, rest) in enumerate(
        (
            (1, format1.header() + format1.entries(1, "first", ""), ""),
            (3, format1.entries(3, "\\u0000\u2028😀"), ""),
            (4, format1.entries(4, "x"), ',"keys":{"4":"order-77"}'),
        ),
        1,
    ):
        last = first + lines.count(b'{"id":') - 1
        time = f"2026-11-22T12:00:00.00{number}Z"
        made = format1.batch(
            lines, first=first, last=last, commit=first - 1, prev=prev, time=time, rest=rest
        )
        assert made.payload in payload
        prev = made.hash


def test_encoding_refuses_an_oversized_batch_or_key():
    def encode(key):
        return encode_batch(
            after=GENESIS,
            messages=[b'"a"'],
            epoch=Epoch(1),
            committed_id=EntryId(0),
            time_ms=0,
            header=header_line(LOG, EntryId(1), GENESIS.hash),
            fields=TrailerFields(keys={EntryId(1): key}),
        ).payload

    assert verify(encode("k" * 255)).batches[0].keys == {1: "k" * 255}
    for key in ("k" * 256, "é" * 128):
        with pytest.raises(SizeLimitError, match="the limit is 255"):
            encode(key)


def test_timestamps_round_trip_and_sort_as_bytes():
    last = 253_402_300_799_999
    assert format_time(0) == b"1970-01-01T00:00:00.000Z"
    assert format_time(START_MS + 7) == b"2026-11-22T12:00:00.007Z"
    assert format_time(last) == b"9999-12-31T23:59:59.999Z"
    times = sample(range(last + 1), 300)
    written = [format_time(time_ms) for time_ms in sorted(times)]
    assert written == sorted(written)
    assert [parse_time(text) for text in written] == sorted(times)
    for text in (b"", b"2026-11-22", b"2026-11-31T12:00:00.000Z"):
        with pytest.raises(ValueError, match=r"day|expected a timestamp"):
            parse_time(text)


# --- each message has exactly one canonical JSON form -------------------------------------


def test_every_code_point_has_the_canonical_form_in_both_encoders():
    """Replog encodes with msgspec, whereas the documented verifier uses `json.dumps`."""
    codes = array("I", [*range(0x80, 0xD800), *range(0xE000, 0x110000)])
    # Put ASCII characters between two letters, so that one escape cannot hide in another.
    for text in ("a".join(map(chr, range(0x80))), codes.tobytes().decode("utf-32")):
        expected = canonical(text)
        assert encode_message(text) == expected
        assert json.dumps(text, ensure_ascii=False).encode() == expected


@pytest.mark.parametrize("count", [0, 1, 7, 8, 30])
def test_entry_lines_match_entry_line(count):
    messages = [encode_message(f"100%b, %d%% {number}") for number in range(count)]
    assert entry_lines(95, messages) == b"".join(
        map(entry_line, range(95, 200), messages, strict=False)
    )


def test_encode_messages_matches_encode_message_and_refuses_a_lone_surrogate():
    messages = ["one", "", 'a "quoted" \n line', "\u2028"]
    assert encode_messages(messages) == tuple(map(encode_message, messages))
    assert encode_messages([]) == ()
    for code in (0xD800, 0xDBFF, 0xDC00, 0xDFFF):
        with pytest.raises(ValueError, match="surrogate"):
            encode_message(f"before {chr(code)} after")
        with pytest.raises(ValueError, match="surrogate"):
            encode_messages(["good", chr(code)])


@given(st.text(st.sampled_from(['"', "\\", "u", "0", "1", "b", "8", "n", "\x01", "é"])))
@settings(deadline=None)
def test_strict_pattern_matches_exactly_the_canonical_messages(inside):
    """The inputs are built from the characters that occur in escape sequences."""
    quoted = f'"{inside}"'
    try:
        decoded = json.loads(quoted)
    except ValueError:
        decoded = None
    is_canonical = isinstance(decoded, str) and not re.search("[\ud800-\udfff]", decoded)
    if is_canonical:
        assert isinstance(decoded, str)
        is_canonical = canonical(decoded) == quoted.encode()
    line = b'{"id":1,"message":' + quoted.encode() + b"}\n"
    match = STRICT_ENTRY_LINE_PATTERN.match(line)
    assert (match is not None and match.end() == len(line)) == is_canonical
    assert are_entry_lines_canonical(line + line.replace(b"1", b"2", 1), 1, 2) == is_canonical


def assert_accepted_only_if_canonical(message):
    lines = b'{"id":1,"message":"u/"}\n{"id":2,"message":%b}\n' % message
    is_canonical = canonical_spelling(message) == message
    assert are_entry_lines_canonical(lines, 1, 2) == is_canonical, message


@given(SPELLED_STRINGS)
def test_canonical_fast_path_accepts_only_the_canonical_spelling(message):
    assert_accepted_only_if_canonical(message)


def test_canonical_fast_path_checks_every_byte_and_escape():
    for message in strings_with_each_byte_and_escape():
        assert_accepted_only_if_canonical(message)


def test_canonical_fast_path_defers_doubtful_lines_to_the_patterns():
    first = b'{"id":1,"message":"a"}\n'
    assert are_entry_lines_canonical(first + b'{"id":2,"message":"b"}\n', 1, 2)
    assert not are_entry_lines_canonical(b"", 1, 2)
    for second in (
        b"",
        b'{"id":3,"message":"b"}\n',
        b'{"id":02,"message":"b"}\n',
        b'{"id":2,"message":"b"}',
        b'{"id":2,"message":"b"}\n\n',
        b'{"id":2, "message":"b"}\n',
        b'{"message":"b","id":2}\n',
        b'{"id":2,"message":"b","x":1}\n',
        b'{"id":2,"id":2,"message":"b"}\n',
        *(b'{"id":2,"message":%b}\n' % value for value in (b"1", b"-1", b'["b"]', b"false")),
        b'{"id":2,"message": "b"}\n',
        b'{"id":2,"message":"b" }\n',
        b'{"id":2,"message":"\xed\xa0\x80"}\n',
    ):
        assert not are_entry_lines_canonical(first + second, 1, 2), second


def test_last_entry_id_returns_the_id_of_the_final_line():
    for ids in ([7], [9, 10], [1, 2, 3], [10**15]):
        lines = [entry_line(EntryId(one), encode_message('{"id":5,\n')) for one in ids]
        assert last_entry_id(b"".join(lines)) == ids[-1]


# --- altered data is rejected -------------------------------------------------------------


def test_any_flipped_bit_is_detected_in_the_batch_that_contains_it():
    payload, _ = make(SMALL, seal=True)
    batches = verify(payload).batches
    for bit in sample(range(8 * len(payload)), 500):
        hit = next(span for span in batches if span.start <= bit // 8 < span.stop)
        corrupt = bytearray(payload)
        corrupt[bit // 8] ^= 1 << bit % 8
        found = scan(bytes(corrupt))
        assert found.fault is not None, bit
        assert found.fault.offset == hit.start, bit
        assert found.batches == batches[: batches.index(hit)], bit
        with pytest.raises(BadBatch):
            found.require_valid()


def test_any_inserted_or_deleted_byte_is_detected():
    payload, heads = make(SMALL, seal=True)
    last_time = b""
    for before, span in zip(heads, verify(payload).batches, strict=False):
        alone = payload[span.start : span.stop]

        def is_taken(changed, before=before, last_time=last_time):
            return scan_run(changed, after=before, log_id=LOG, last_time=last_time).fault is None

        assert is_taken(alone)
        for offset in range(len(alone) + 1):
            for byte in (b"0", b" ", b"\n", b'"', b"}"):
                assert not is_taken(alone[:offset] + byte + alone[offset:]), (span, offset)
            if offset < len(alone):
                assert not is_taken(alone[:offset] + alone[offset + 1 :]), (span, offset)
        last_time = span.time


def test_truncated_data_verifies_up_to_the_last_complete_batch():
    payload, heads = make(SMALL, seal=True)
    batches = verify(payload).batches
    for size in range(len(payload)):
        whole = [span for span in batches if span.stop <= size]
        found = scan(payload[:size])
        assert found.batches == tuple(whole)
        assert found.stop.head == heads[len(whole)]
        start = whole[-1].stop if whole else 0
        assert (found.fault is None) == (size == start)
        if found.fault is not None:
            assert found.fault.offset == found.stop.offset == start
            assert found.fault.is_incomplete
    assert tuple(iter_batch_spans(payload[:-1])) == batches[:-1]
    assert tuple(iter_batch_spans(payload, batches[2].start)) == batches[2:]
    assert tuple(iter_batch_spans(b"")) == ()


def test_missing_batch_is_reported_as_invalid_and_not_as_unfinished():
    payload, _ = make([*SMALL, Append(("end",))])
    for span in verify(payload).batches[:-1]:
        found = scan(payload[: span.start] + payload[span.stop :])
        assert found.fault is not None
        assert (found.fault.offset, found.fault.is_incomplete) == (span.start, False)


def test_verification_rejects_batches_of_another_log_with_the_same_ids():
    payload, _ = make(SMALL)
    other, _ = make([Append(("First", "")), *SMALL[1:]])
    at = verify(payload).batches[0].stop
    assert verify(other).batches[0].stop == at
    found = scan(payload[:at] + other[at:])
    assert found.fault is not None
    assert found.fault.offset == at


# --- the reason why verification stops ----------------------------------------------------


def test_tail_looks_complete_only_if_it_has_a_trailer_ending():
    """Recovery uses this to tell a corrupt batch from a torn write."""
    digits = "0123456789abcdef" * 4
    for payload, expected in (
        (f'"hash":"{digits}"}}}}\n', True),
        (f'"hasi":"{digits}"}}}}\n', True),  # corrupt, but perhaps acknowledged
        (f'{digits}"}}}}\n', True),
        (f'x\n\0\0{digits}"}}}}\n\0\0', True),
        (f'"hash":"{digits}"}}}}', False),  # no newline, so it is torn
        (f'"hash":"{digits[1:]}"}}}}\n', False),
        (f'"hash":"{digits.upper()}"}}}}\n', False),
        (f'"hash":"{digits}"}}\n', False),
        (f'{{"segment":{{"first":1,"prev":"{digits}"}}}}\n', False),  # a header, not a trailer
        (f'{{"segment":{{"prev":"{digits}"}}}}\n"hash":"{digits}"}}}}\n', True),
        (f'{{"id":1,"message":"\\"hash\\":\\"{digits}\\"}}}}"}}\n', False),
        ('"}}\n', False),
        ("", False),
    ):
        assert looks_complete(payload.encode()) == expected, payload


def test_tail_longer_than_the_batch_limit_is_not_reported_as_unfinished(monkeypatch):
    monkeypatch.setattr(module, "BATCH_BYTES_MAX", 1000)
    monkeypatch.setattr("replog.storage.format.trailers.BATCH_BYTES_MAX", 1000)
    payload, _ = make(SMALL)
    for size, is_unfinished in ((999, True), (1000, False)):
        found = scan(payload + bytes(size))
        assert found.fault is not None
        assert (found.fault.offset, found.fault.is_incomplete) == (len(payload), is_unfinished)


def test_scan_propagates_a_format_error():
    payload, heads = make(SMALL)
    last_id = heads[-1].last_id
    must = format1.batch(
        b"",
        first=last_id + 1,
        last=last_id,
        epoch=9,
        prev=heads[-1].hash,
        time="2027-01-01T00:00:00.000Z",
        rest=',"must":{"x":1}',
    )
    with pytest.raises(FormatError):
        scan(payload + must.payload)


def test_empty_batch_does_not_absorb_the_batch_after_it():
    """An empty batch starts with its trailer, even at byte 0."""
    after = Head(Epoch(1), EntryId(9), b"\x11" * 32)
    given_ = {"epoch": Epoch(2), "committed_id": EntryId(9), "time_ms": START_MS}
    empty = encode_batch(after=after, messages=[], **given_)
    one = encode_batch(after=empty.head, messages=[b'"a"'], **given_)
    payload = empty.payload + one.payload
    for size in range(len(payload)):
        found = scan_run(payload[:size], after=after, log_id=LOG, last_time=b"")
        whole = size >= len(empty.payload)
        assert found.stop.head == (empty.head if whole else after)
        assert (found.fault is None) == (size in (0, len(empty.payload)))
        assert found.fault is None or found.fault.is_incomplete
        assert len(list(iter_batch_spans(payload[:size]))) == whole
    assert [span.head for span in iter_batch_spans(payload)] == [empty.head, one.head]


def test_spans_raises_on_data_that_is_not_a_batch():
    with pytest.raises(BadBatch):
        list(iter_batch_spans(b'{"batch":{}}\n'))


def test_messages_that_resemble_trailers_or_headers_remain_entries():
    texts = ('{"batch":{', '\n{"segment":{"x', '{"batch":{"first":1}}\n')
    payload, _ = make([Append(texts), Append(("z",))])
    expected = [
        entry_line(EntryId(number), encode_message(text))
        for number, text in enumerate([*texts, "z"], 1)
    ]
    assert without_trailers(payload[payload.index(b"\n") + 1 :]) == b"".join(expected)
    assert without_trailers(b"") == b""
