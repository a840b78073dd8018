"""Fuzz targets for stored files and replication messages.

PURE.
"""

from __future__ import annotations

import json
import re
from itertools import pairwise
from zlib import crc32

from reliability.fuzzing.in_memory import disk_of, file_of
from reliability.fuzzing.rehashing import rehash
from reliability.fuzzing.target import Target, WrongResult
from replog.core.errors import FormatError, StorageError, WireError
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CommitUpdate,
    Damage,
    Fetch,
    FetchEnd,
    Heartbeat,
    Hello,
    LogReport,
    Message,
    Probe,
    ProbeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Refusal,
    RefusalKind,
    StreamStart,
    Truncate,
    Welcome,
)
from replog.core.types import GENESIS, EntryId, Epoch, Head, LogId, NodeId, Position
from replog.storage.files import segment_name
from replog.storage.format.batches import GENESIS_BOUNDARY, BadBatch, iter_batch_spans
from replog.storage.format.lines import (
    MalformedLineError,
    encode_message,
    header_line,
    parse_header,
)
from replog.storage.format.trailers import (
    PLAIN_TRAILER_PATTERN,
    parse_plain_keys_and_topics,
    parse_topics,
    parse_trailer,
)
from replog.storage.node_state import (
    MARKS_FILE_BYTES,
    MarksFile,
    StoredNodeState,
    _encode,
    load_node_state,
)
from replog.storage.recovery.scan import SegmentFile, quick_check, scan_file
from replog.tools.history.parser import HistoryError, read_history
from replog.transport.codec import Codec
from tests.support import format1
from tests.support.receiver import scan_run, verify_run
from tests.support.single_segment import LOG, Append, make

HEAD = Head(Epoch(3), EntryId(9), bytes(range(32)))

SEGMENT, _HEADS = make(
    [
        Append(("one", "two \u2028\x85\0", '"}}\n{"batch":{')),
        Append(("three",), keys={0: "order-77"}, topics={"order": (0,)}),
        Append((), opens_epoch=True),
        Append(("é" * 40, ""), keys={0: "k", 1: "é"}, later_ms=0),
        Append(("4", "5", "6"), topics={"a": (0, 2), "ü": (1,)}),
    ],
    seal=True,
)
UNUSUAL = format1.batch(
    format1.header(rest=',"note":[1,2]') + format1.entries(1, "a", "b"),
    first=1,
    last=2,
    prev=bytes(32),
    rest=',"note":{"x":[1,"y"]},"keys":{"1":"\\u0041"},"seal":true',
).payload
WITH_REQUIRED_FEATURE = format1.batch(
    format1.header() + format1.entries(1, "a"), first=1, last=1, prev=bytes(32),
    rest=',"must":{"x":1}'
).payload  # fmt: skip

VALID_SEGMENTS = frozenset({SEGMENT, UNUSUAL, WITH_REQUIRED_FEATURE})

TOKENS = (
    *(b'{"segment":{', b'"format":', b'"log_id":"', b'"first":', b'"prev":"', b'{"id":',
      b'"message":"'),
    *(b'{"batch":{', b'"last":', b'"epoch":', b'"commit":', b'"time":"', b'"keys":{',
      b'"topics":{', b'"a":[1,2]',
      b'"seal":true'),
    *(b'"hash":"', b'"}}\n', b'"must":{', b"0" * 64, b"2026-11-22T12:00:00.000Z", b"\n", b'","'),
)  # fmt: skip


# --- link frames ----------------------------------------------------------------------------


def decode_frame(data: bytes) -> bool:
    """Check that a frame raises `WireError` or decodes to a message that round-trips.

    Half of the frames get a corrected checksum.
    """
    frame = data if data in FRAMES or len(data) % 2 else _with_checksum(data)
    try:
        message = Codec().decode(frame)
    except WireError:
        return False
    encoded = Codec().encode(message)
    if Codec().decode(encoded) != message:
        raise WrongResult(
            f"{frame!r} decodes to {message}, which does not survive re-encoding as {encoded!r}"
        )
    return True


def _with_checksum(data: bytes) -> bytes:
    """Return a link's first frame with a corrected checksum."""
    line, newline, payload = data.partition(b"\n")
    line = re.sub(rb" [0-9a-f]{8}\Z", b"", line)
    return b"%b %08x%b%b" % (line, crc32(line), newline, payload)


def _messages() -> tuple[Message, ...]:
    damage = Damage(HEAD, EntryId(12), "00000000000000000001.ndjson", 100, "rot", EntryId(12))
    owner = NodeId("n")
    return (
        Hello(1, NodeId("s"), LogId("log"), Epoch(1), owner, 0.5, ("http://a", "http://b")),
        Hello(1, NodeId("s"), None, Epoch(0), None, 0.0, ()),
        Welcome(LogId("log"), owner, Epoch(2), "http://m", ("http://m",)),
        LogReport(HEAD, EntryId(7), (damage,)),
        Probe(EntryId(5)),
        ProbeResponse(EntryId(5), HEAD, None),
        ProbeResponse(EntryId(5), HEAD, HEAD),
        Fetch(HEAD, None),
        FetchEnd(HEAD, is_found=True),
        Truncate(HEAD),
        StreamStart(HEAD),
        Batches(Epoch(3), GENESIS, HEAD, EntryId(4), SEGMENT[:100]),
        CommitUpdate(Epoch(3), EntryId(4)),
        Acknowledgement(HEAD, None),
        Acknowledgement(HEAD, EntryId(3)),
        ReadIndexRequest(Epoch(3), 17),
        ReadIndexResponse(Epoch(3), 17, EntryId(4)),
        Heartbeat(Epoch(3), 0.25, EntryId(9), HEAD.last_id),  # type: ignore[arg-type]  # a tick
        Refusal(RefusalKind.STALE_EPOCH, "epoch 4 is known", Epoch(4), owner),
    )


FRAMES = tuple(Codec().encode(message) for message in _messages())


# --- batches and segments -------------------------------------------------------------------


def decode_batches(data: bytes) -> bool:
    """Check for valid batches, `BadBatch` or `FormatError`. Half the inputs are rehashed."""
    return _decode_batches(data if data in VALID_SEGMENTS or len(data) % 2 else rehash(data))


def _decode_batches(data: bytes) -> bool:
    try:
        lenient = scan_run(data, after=GENESIS, log_id=LOG, last_time=b"")
        run = verify_run(data, after=GENESIS, log_id=LOG, last_time=b"", strict=True)
    except BadBatch, FormatError:
        return False
    if lenient.fault is not None or lenient.stop != run.stop or run.stop.offset != len(data):
        raise WrongResult(f"the strict scan found {run}, but the lenient one found {lenient}")
    if [span.stop for span in iter_batch_spans(data)] != [batch.stop for batch in run.batches]:
        raise WrongResult(f"the batches of {run} differ from the spans in the data")
    next_id = 1
    for batch in run.batches:
        for line in data[batch.entries_start : batch.entries_stop].splitlines(keepends=True):
            next_id = _check_entry(line, next_id)
        if batch.last_id != next_id - 1:
            raise WrongResult(f"{batch} ends with entry {next_id - 1}")
    return True


def _check_entry(line: bytes, next_id: int) -> int:
    """Check that a line is the canonical form of entry `next_id`, and return the next id."""
    entry = json.loads(line)
    if entry["id"] != next_id or line != b'{"id":%d,"message":%b}\n' % (
        next_id,
        encode_message(entry["message"]),
    ):
        raise WrongResult(f"{line!r} is not the canonical line of entry {next_id}")
    return next_id + 1


def decode_segment(data: bytes) -> bool:
    """Check that any segment file is read to its end and that its valid parts are found."""
    return _decode_segment(data if data in VALID_SEGMENTS or len(data) % 2 else rehash(data))


def _decode_segment(data: bytes) -> bool:
    file = file_of(data)
    segment = SegmentFile(segment_name(EntryId(1)), EntryId(1), _HEADS[-1].last_id + 1, len(data))  # type: ignore[arg-type]  # ids
    quick = quick_check(file, segment, GENESIS_BOUNDARY, log_id=LOG)
    try:
        scanned = scan_file(file, segment, GENESIS_BOUNDARY, log_id=LOG)
    except FormatError:
        return True
    edges = [edge for run in scanned.runs for edge in (run.start.offset, run.stop.offset)]
    if edges != sorted(edges) or not all(0 <= edge <= len(data) for edge in edges):
        raise WrongResult(f"runs overlap: {scanned.runs}")
    for run in scanned.runs:
        payload = data[run.start.offset : run.stop.offset]
        ids = [(span.first_id, span.last_id) for span in iter_batch_spans(payload)]
        if not ids or any(before[1] + 1 != after[0] for before, after in pairwise(ids)):
            raise WrongResult(f"{run} holds {ids}")
    covered = sum(run.stop.offset - run.start.offset for run in scanned.runs)
    if covered < len(data) and not scanned.faults:
        raise WrongResult(
            f"{len(data) - covered} bytes are reported as neither valid nor invalid: {scanned}"
        )
    if quick is not None and scanned.runs and not scanned.faults:
        last = scanned.runs[-1].stop
        if (quick.stop.offset, quick.stop.head) != (last.offset, last.head):
            raise WrongResult(
                f"the quick check ends at {quick.stop}, but the full scan ends at {last}"
            )
    return bool(scanned.runs)


def decode_trailer(data: bytes) -> bool:
    """Check that the fast and the thorough trailer parsers agree."""
    line = data if data.endswith(b"\n") else data + b"\n"
    try:
        trailer = parse_trailer(line)
    except MalformedLineError:
        trailer = None
    plain = PLAIN_TRAILER_PATTERN.fullmatch(line)
    if trailer is None or plain is None:
        return trailer is not None
    first, last, epoch, commit = (int(plain[group]) for group in range(1, 5))
    keys_and_topics = parse_plain_keys_and_topics(plain[6], first=first, last=last)
    fields = (trailer.first_id, trailer.last_id, trailer.epoch, trailer.committed_id)
    if fields != (first, last, epoch, commit):
        raise WrongResult(f"the fast parser read {trailer} as {plain.groups()}")
    if keys_and_topics is None:  # other fields are present, so a node uses the thorough parser
        return True
    fast = keys_and_topics[0], parse_topics(keys_and_topics[1], first, last)
    if fast != (trailer.keys, trailer.topics) or trailer.seal != (plain[7] is not None):
        raise WrongResult(f"the fast parser found the keys and topics {fast} in {trailer}")
    return True


def decode_header(data: bytes) -> bool:
    line = data if data.endswith(b"\n") else data + b"\n"
    try:
        header = parse_header(line)
    except MalformedLineError:
        return False
    encoded = header_line(header.log_id, header.first_id, bytes.fromhex(header.prev.decode()))
    if header.format == 1 and len(encoded) == len(line) and encoded != line:
        raise WrongResult(f"{line!r} decodes to {header}, which is encoded as {encoded!r}")
    return True


# --- node files -----------------------------------------------------------------------------


def decode_marks(data: bytes) -> bool:
    marks = MarksFile.open(disk_of(data.ljust(MARKS_FILE_BYTES)), "marks")
    return marks.durable is not None


def decode_node_state(data: bytes) -> bool:
    """Check that accepted node state encodes back to exactly the same bytes."""
    try:
        state = load_node_state(disk_of(data), "node.json")
    except StorageError:  # FormatError is one
        return False
    if state is None or _encode(state) != data:
        raise WrongResult(f"{data!r} decodes to {state}, which is encoded differently")
    return True


def _node_states() -> tuple[bytes, ...]:
    states = (
        StoredNodeState(node_id=NodeId("n-1")),
        StoredNodeState(
            log_id=LogId("log-1"),
            node_id=NodeId("n-1"),
            role="master",
            epoch=Epoch(7),
            epoch_owner=NodeId("n-2"),
            members=("http://a", "http://é"),
            is_loss_unsettled=True,
            accepted_loss=Position(Epoch(6), EntryId(12)),
        ),
    )
    return tuple(map(_encode, states))


def _marks() -> tuple[bytes, ...]:
    lines = (
        b'{"durable":{"sequence":8,"id":9,"epoch":3,"hash":"%b","segment":1,"offset":812,"commit":9'
        % HEAD.hash.hex().encode(),
        b'{"commit":{"sequence":41,"id":9',
    )
    from replog.storage.node_state import _finish_line  # noqa: PLC0415 - the real encoding

    durable, commit = (_finish_line(line) for line in lines)
    return (durable + durable + commit + commit, durable[:4096] + b"x" * 4096 + commit * 2)


# --- histories ------------------------------------------------------------------------------


def decode_history(data: bytes) -> bool:
    try:
        read_history(data.split(b"\n"))
    except HistoryError:
        return False
    return True


HISTORY = (
    b'{"op":"nodes","format":1,"nodes":["http://a","http://b"]}\n'
    b'{"op":"append","client":1,"invoked":0.1,"returned":0.2,"outcome":"ok","messages":["a"],"w":2,'
    b'"first_id":1}\n'
    b'{"op":"append","client":1,"invoked":0.1,"outcome":"unknown","messages":["b"],"w":2,'
    b'"key":"k"}\n'
    b'{"op":"read","client":2,"invoked":0.3,"returned":0.4,"outcome":"ok",'
    b'"node":"http://a","first":1,'
    b'"messages":["a"]}\n'
    b'{"op":"fault","at":0.5,"what":"kill","node":"http://b"}\n'
    b'{"op":"disk","at":0.9,"snapshot":"end","node":"http://a","messages":["a"]}\n'
    b'{"op":"disk","at":0.9,"snapshot":"end","node":"http://b","last":1,'
    b'"sha256":"%b"}' % (b"0" * 64)
)  # fmt: skip

_LINES = (SEGMENT + UNUSUAL + WITH_REQUIRED_FEATURE).split(b"\n")
_TRAILERS = tuple(line for line in _LINES if line.startswith(b'{"batch":{'))
_HEADER_LINES = tuple(each.split(b"\n")[0] for each in (SEGMENT, UNUSUAL))
_JSON = tuple(
    b'"%b":' % name for name in (b"type", b"epoch", b"head", b"id", b"log_id", b"members")
)

STORAGE_TARGETS = (
    Target("link-frames", "replication messages", decode_frame, FRAMES, _JSON),
    Target(
        "batches",
        "replicated batches",
        decode_batches,
        (SEGMENT, UNUSUAL, WITH_REQUIRED_FEATURE),
        TOKENS,
    ),
    Target(
        "segments",
        "segment files",
        decode_segment,
        (SEGMENT, UNUSUAL, WITH_REQUIRED_FEATURE),
        TOKENS,
    ),
    Target("trailers", "batch trailers", decode_trailer, _TRAILERS, TOKENS),
    Target("headers", "segment headers", decode_header, _HEADER_LINES, TOKENS),
    Target("marks", "the marks file", decode_marks, _marks(), TOKENS, MARKS_FILE_BYTES),
    Target("node-state", "node.json", decode_node_state, _node_states(), ()),
    Target("histories", "recorded histories", decode_history, (HISTORY,), ()),
)
