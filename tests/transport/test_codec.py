"""Messages round-trip through the codec, and invalid input only ever raises WireError."""

import json
import typing
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replog.core import messages
from replog.core.errors import WireError
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CaughtUp,
    CommitUpdate,
    Damage,
    Fetch,
    FetchEnd,
    Heartbeat,
    Hello,
    LeaderCheck,
    LeaderCheckAck,
    LogReport,
    Message,
    Probe,
    ProbeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Refusal,
    RefusalKind,
    StreamStart,
    TimeoutNow,
    Truncate,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from replog.core.types import GENESIS, EntryId, Epoch, Head, LogId, LogRecency, NodeId
from replog.transport import codec as wire
from replog.transport.connection import Connection, _fragment_frame
from tests.transport.linking import LINES, MESSAGES_OF_VERSION_1, FakeTransport, decode, sealed

counts = st.integers(min_value=0, max_value=2**63 - 1)
ids = counts.map(EntryId)
epochs = counts.map(Epoch)
texts = st.text(st.characters(codec="utf-8"), max_size=40)
node_ids = texts.map(NodeId)
log_ids = texts.map(LogId)
seconds = st.floats(min_value=0, max_value=1e9, allow_nan=False)
heads = st.builds(Head, epochs, ids, st.binary(min_size=32, max_size=32))
damages = st.builds(Damage, heads, st.none() | ids, texts, counts, texts, ids)

reaches = st.builds(LogRecency, epochs, ids, counts)
urls = st.lists(texts, max_size=4).map(tuple)

MESSAGES = {
    Hello: st.builds(
        Hello, counts, node_ids, st.none() | log_ids, epochs, st.none() | node_ids, seconds, urls
    ),
    Welcome: st.builds(Welcome, log_ids, node_ids, epochs, texts, urls),
    LogReport: st.builds(
        LogReport, heads, ids, st.lists(damages, max_size=3).map(tuple), has_lost_tail=st.booleans()
    ),
    Probe: st.builds(Probe, ids),
    ProbeResponse: st.builds(
        ProbeResponse, ids, heads, st.none() | heads, st.lists(heads).map(tuple)
    ),
    Fetch: st.builds(Fetch, heads, st.none() | ids),
    FetchEnd: st.builds(FetchEnd, heads, st.booleans()),
    Truncate: st.builds(Truncate, heads),
    StreamStart: st.builds(StreamStart, heads),
    Batches: st.builds(Batches, epochs, heads, heads, ids, st.binary(max_size=200)),
    CommitUpdate: st.builds(CommitUpdate, epochs, ids),
    Acknowledgement: st.builds(Acknowledgement, heads, st.none() | ids),
    Heartbeat: st.builds(Heartbeat, epochs, seconds, ids),
    ReadIndexRequest: st.builds(ReadIndexRequest, epochs, counts),
    ReadIndexResponse: st.builds(ReadIndexResponse, epochs, counts, st.none() | ids),
    LeaderCheck: st.builds(LeaderCheck, epochs, counts),
    LeaderCheckAck: st.builds(LeaderCheckAck, epochs, counts, st.tuples(node_ids)),
    VoteRequest: st.builds(VoteRequest, epochs, node_ids, reaches, st.booleans()),
    VoteResponse: st.builds(VoteResponse, epochs, st.booleans(), st.booleans(), epochs),
    TimeoutNow: st.builds(TimeoutNow, epochs),
    CaughtUp: st.builds(CaughtUp, epochs),
    Refusal: st.builds(Refusal, st.sampled_from(RefusalKind), texts, epochs, st.none() | node_ids),
}


def encode(message):
    """Encode a message as the first frame of a link."""
    return wire.Codec().encode(message)


PASSING = [one for one in MESSAGES_OF_VERSION_1 if isinstance(one, wire.PRIORITY_MESSAGES)]
IN_ORDER_FRAME_KIND = [one for one in MESSAGES_OF_VERSION_1 if one not in PASSING]


def test_examples_cover_every_message_type():
    assert set(MESSAGES) == set(typing.get_args(messages.Message))


@given(st.one_of(list(MESSAGES.values())))
@settings(max_examples=300)
def test_every_message_round_trips_even_with_unknown_fields(message):
    frame = encode(message)
    assert decode(frame) == message
    line, end, payload = frame.partition(b"\n")
    longer = json.dumps(json.loads(line[1:-9]) | {"later": {"deep": [1]}}).encode()
    assert decode(sealed(line[:1] + longer) + end + payload) == message


@given(st.binary(max_size=300))
def test_garbage_raises_only_wire_error(frame):
    with pytest.raises(WireError):
        decode(frame)


def test_checksum_detects_a_lost_duplicated_or_reordered_frame():
    sender = wire.Codec()
    frames = [sender.encode(message) for message in IN_ORDER_FRAME_KIND]
    for lost in range(len(frames) - 1):
        for arrived in (
            frames[:lost] + frames[lost + 1 :],
            frames[: lost + 1] + frames[lost:],
            [*frames[:lost], frames[lost + 1], frames[lost]],
        ):
            decoded = []
            with pytest.raises(WireError):
                decoded.extend(map(wire.Codec().decode, arrived))
            assert decoded == IN_ORDER_FRAME_KIND[: len(decoded)]


def test_heartbeats_and_acknowledgements_may_overtake_other_frames():
    for passing in PASSING:
        for first, second in pairwise(IN_ORDER_FRAME_KIND):
            sender, receiver = wire.Codec(), wire.Codec()
            one, two, three = map(sender.encode, (first, passing, second))
            assert [receiver.decode(frame) for frame in (two, one, three)] == [
                passing, first, second,
            ]  # fmt: skip


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"null",
        b"[]",
        b"{}",
        b'{"type":"greeting"}',
        b'{"type":1}',
        b'{"type":"probe"}',
        b'{"type":"probe","id":-1}',
        b'{"type":"probe","id":1.5}',
        b'{"type":"probe","id":9223372036854775808}',
        b'{"type":"probe","id":1}{"type":"probe","id":2}',
        b'{"type":"cut","to":{"epoch":1,"last_id":1,"hash":"ab"}}',
        b'{"type":"cut","to":{"epoch":1,"last_id":1,"hash":"' + b"A" * 64 + b'"}}',
        b'{"type":"cut","to":{"epoch":1,"last_id":1,"hash":"' + b"a" * 64 + b'\\n"}}',
        b'{"type":"refusal","kind":"bored","detail":"","epoch":0,"epoch_owner":null}',
        b'{"type":"batches"}',
        b"[" * 100_000,
        b"\n",
        b"{}\n",
        b'{"type":"probe","id":1}\n',
        b"x" * 10_000 + b"\n",
        b'{"type":"heartbeat","epoch":1,"delay_s":-1}',
        b'{"type":"heartbeat","epoch":1,"delay_s":NaN}',
        b'{"type":"refusal","kind":"format","detail":"\xff","epoch":0,"epoch_owner":null}',
    ],
)
def test_invalid_message_raises_wire_error(frame):
    with pytest.raises(WireError):
        decode(frame)
    line, end, payload = frame.partition(b"\n")
    with pytest.raises(WireError):
        decode(sealed(wire.IN_ORDER_FRAME_KIND + line) + end + payload)


def test_valid_message_decodes_after_an_invalid_one():
    codec = wire.Codec()
    with pytest.raises(WireError):
        codec.decode(sealed(b'o{"type":"probe","id":-1}'))
    assert codec.decode(encode(Probe(EntryId(1)))) == Probe(EntryId(1))


def test_every_message_is_encoded_as_in_protocol_version_1():
    """Later versions may only add fields with defaults, so that mixed clusters work."""
    assert {json.loads(line)["type"] for line in LINES} == set(map(_type_of, MESSAGES))
    for line in LINES:
        frame = encode(decode(sealed(b"o" + line)))
        assert json.loads(frame.partition(b"\n")[0][1:-9]).items() >= json.loads(line).items()


def _type_of(kind):
    return kind.__struct_config__.tag


def test_a_payload_may_hold_any_byte():
    payload = bytes(range(256)) * 3
    batches = Batches(Epoch(1), GENESIS, GENESIS, EntryId(0), payload)
    frame = encode(batches)
    assert frame.endswith(b"\n" + payload)
    assert decode(frame) == batches


# --- flipped bits -------------------------------------------------------------------------------


HEAD = Head(Epoch(1), EntryId(7), bytes(range(32)))
SIDES = {
    "secondary": (
        Hello(1, NodeId("a1"), LogId("b2"), Epoch(3), NodeId("c4"), 0.0),
        Acknowledgement(HEAD),
        Heartbeat(Epoch(3)),
    ),
    "master": (
        Welcome(LogId("b2"), NodeId("c4"), Epoch(3), "http://m:1", ("http://s:1",)),
        Probe(EntryId(5)),
        StreamStart(GENESIS),
        Batches(Epoch(3), GENESIS, HEAD, EntryId(7), b"lines"),
        CommitUpdate(Epoch(3), EntryId(7)),
        Heartbeat(Epoch(3)),
    ),
}


def received(data):
    """Return the messages that are decoded before the first error."""
    codec, messages = wire.Codec(), list[Message]()
    is_good = True

    def take(frame):
        nonlocal is_good
        try:
            if is_good:
                messages.append(codec.decode(frame))
        except WireError:
            is_good = False
        return True

    connection = Connection(FakeTransport(), b"", is_unidentified=False)
    connection.set_frame_handler(take)
    connection.data_received(data)
    return messages


def without_payload(message):
    """Drop the payload, which the storage layer verifies instead of the codec."""
    if not isinstance(message, Batches):
        return message
    return Batches(message.epoch, message.after, message.head, message.committed_id, b"")


@pytest.mark.parametrize("side", SIDES)
async def test_corrupt_stream_yields_only_a_prefix_of_the_sent_messages(side):
    messages, codec = list(SIDES[side]), wire.Codec()
    data = b"".join(part for message in messages for part in _fragment_frame(codec.encode(message)))
    assert received(data) == messages
    expected = [without_payload(message) for message in messages]
    harmless = 0
    for offset in range(len(data)):
        changed = bytearray(data)
        changed[offset] ^= 1 << offset % 8
        decoded = [without_payload(message) for message in received(bytes(changed))]
        assert decoded == expected[: len(decoded)], f"bit {offset % 8} of byte {offset}"
        harmless += len(decoded) == len(messages)
    payload = sum(len(each.payload) for each in messages if isinstance(each, Batches))
    assert harmless <= payload, "any corruption outside a payload stops decoding"
