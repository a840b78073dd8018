"""An erasure removes every trace of a message, and keeps the hashes of all Merkle tree leaves."""

import json
from hashlib import sha256

import pytest

from replog.client.consumer.waiting import DELETED_ERROR
from replog.core.consumers import ConsumerState, StuckEntry
from replog.core.types import GENESIS, EntryId
from replog.storage.files import DataFiles
from replog.storage.format.batches import iter_batch_spans
from replog.storage.format.entry_metadata import (
    ERASED_MESSAGE,
    MERKLE_LEAF_FIELDS,
    entry_lines_with_metadata,
    leaf_hash,
)
from replog.storage.format.lines import (
    MalformedLineError,
    encode_message,
    header_line,
    parse_header,
)
from replog.storage.format.trailers import TrailerFields, parse_trailer
from replog.tools.backup.erasure import REMOVED_ERROR, plan_erasure
from replog.tools.backup.rewriter import BackupRewriter, RestorePoint
from tests.storage.logs import (
    DIRECTORY,
    LOG_ID,
    TIME_MS,
    append,
    files_of,
    list_of_nodes,
    new_log,
    open_log,
    read,
)
from tests.support.topic_filters import as_filter

SALT = bytes(range(16))


def add(log, *texts, salt=SALT, **fields):
    messages = [*map(encode_message, texts)]
    fields = TrailerFields(salt=salt, **fields)
    log.append(messages, epoch=1, committed_id=0, time_ms=TIME_MS, fields=fields)


def segments(disk):
    return [content for _, content in sorted(files_of(disk).items())]


def rewrite(source, ids=(), topics=()):
    """Return the disk and the log that result from an erasure, or else from a restore."""
    plan = plan_erasure(segments(source), ids, topics) if ids or topics else None
    old = DataFiles(source, DIRECTORY)
    rewriter = BackupRewriter(old, LOG_ID, LOG_ID, RestorePoint(), erasure_plan=plan)
    disk, log = new_log()
    log.append_batches([*rewriter.batches()])
    log.sync()
    return disk, log


def leaves(disk):
    return [
        leaf
        for payload in segments(disk)
        for batch in iter_batch_spans(payload)
        for leaf in entry_lines_with_metadata(payload, batch, MERKLE_LEAF_FIELDS)
    ]


def erased_leaf(leaf):
    digest = sha256(b"\0" + leaf).hexdigest().encode()
    return b'{"id":%d,"erased":"%b"}' % (json.loads(leaf)["id"], digest)


@pytest.mark.parametrize("salt", [SALT, b""], ids=["salted", "unsalted"])
@pytest.mark.parametrize("count", [5, 3000], ids=["small batch", "large batch"])
def test_leaves_survive_two_erasures_and_a_restore(salt, count):
    disk, log = new_log()
    texts = ["one", "secret", '{"erased":true}', "secret", *["other"] * (count - 4)]
    add(
        log,
        *texts,
        salt=salt,
        topics={"user": (4,), "users": (5,), 'é"\\': (2,)},
        authors=((1, "a"), (3, "b")),
    )
    add(log, "later", salt=b"")
    before = leaves(disk)

    disk, _ = rewrite(disk, ids=[2])
    disk, _ = rewrite(disk, ids=[2], topics=["user"])
    disk, log = rewrite(disk)

    expected = [erased_leaf(leaf) if b"secret" in leaf else leaf for leaf in before]
    assert leaves(disk) == expected
    assert [*map(leaf_hash, expected)] == [sha256(b"\0" + leaf).digest() for leaf in before]
    served, _ = log.metadata.lines(as_filter("*"), [2, 3, 4, 5], MERKLE_LEAF_FIELDS)
    assert served.splitlines() == expected[1:5]
    assert read(log, 4, 4) == b'{"id":4,"message":%b}\n' % ERASED_MESSAGE
    traces = ["secret", SALT.hex(), *(json.loads(before[n]).get("salt", "secret") for n in (1, 3))]
    assert [trace for trace in traces if trace.encode() in b"".join(segments(disk))] == []


def test_second_erasure_in_a_batch_keeps_the_leaf_of_an_entry_that_it_does_not_name():
    disk, log = new_log()
    add(log, "first", "second")
    before = leaves(disk)

    disk, _ = rewrite(disk, ids=[1])
    disk, _ = rewrite(disk, ids=[2])

    assert leaves(disk) == [*map(erased_leaf, before)]


def test_plan_names_the_entries_without_a_salt_and_the_topics_that_exist():
    disk, log = new_log()
    add(log, "a", "b", salt=b"", topics={'é"': (2,)})
    add(log, "c", "d", topics={'é"': (3,)})

    plan = plan_erasure(segments(disk), [4, 2], ['é"', "é"])

    assert (plan.ids, plan.unsalted_ids, plan.topics) == ([2, 3, 4], [2], {'é"'})


def test_plan_has_every_entry_of_every_topic_in_ascending_order():
    disk, log = new_log(segment_bytes_max=1)
    add(log, *"abcdefghi", topics={"alice": (2, 8), "carol": (3,), "bob": (9,)})
    add(log, "j", topics={"bob": (10,)})

    assert plan_erasure(segments(disk), [7], ["alice", "bob"]).ids == [2, 7, 8, 9, 10]


def test_erasure_drops_only_the_ingestion_keys_of_another_batch_within_a_segment():
    disk, log = new_log(segment_bytes_max=10**6)
    add(log, "secret")
    add(log, "b", "c", keys={2: "payment", 3: "ingest-0123"})

    [payload] = segments(rewrite(disk, ids=[1])[0])

    assert [batch.keys for batch in iter_batch_spans(payload)] == [{}, {2: "payment"}]


def test_erasure_drops_the_keys_that_could_reveal_a_message_and_a_restore_drops_none():
    disk, log = new_log()
    add(log, "a", keys={1: "ingest-0123"})
    add(log, "b", "secret", keys={2: "shared", 3: "shared"})
    add(log, "c", keys={4: "payment"})

    def keys(disk):
        spans = (span for payload in segments(disk) for span in iter_batch_spans(payload))
        return [key for span in spans for key in span.keys.values()]

    assert keys(rewrite(disk, ids=[3])[0]) == ["payment"]
    assert keys(rewrite(disk)[0]) == keys(disk)


def test_erasure_removes_consumer_errors_from_headers_and_from_superseded_trailers():
    disk, log = new_log(segment_bytes_max=1)
    add(log, "secret", "b", topics={"user": (1,)})
    add(log, "c", consumers={"mailer": ConsumerState(0, stuck=StuckEntry(1, "bad secret"))})
    add(log, "d", consumers={"mailer": ConsumerState(2, failed={1: "bad secret", 2: "timeout"})})
    add(log, "e")

    disk, log = rewrite(disk, topics=["user"])

    assert log.consumers.all == {
        "mailer": ConsumerState(
            2, failed={1: "erased", 2: REMOVED_ERROR}, intact_id=log.head.last_id
        )
    }
    assert b"secret" not in b"".join(segments(disk))


def test_erasure_removes_the_errors_of_other_entries_and_keeps_the_labels_of_waiting_ones():
    disk, log = new_log()
    failed = {2: "no address for secret", 3: "waits for entry 2", 4: DELETED_ERROR}
    add(log, "secret", "b", "c", "d", consumers={"mailer": ConsumerState(4, failed=failed)})

    assert rewrite(disk, ids=[1])[1].consumers.all["mailer"].failed == failed | {2: REMOVED_ERROR}


@pytest.mark.parametrize(
    "text",
    [
        encode_message('{"erased":true} and refunded'),
        ERASED_MESSAGE + b',"message":"refunded"',
        ERASED_MESSAGE + b',"by":"a","message":"refunded"',
        ERASED_MESSAGE + b',"by":"a\\\\","messag\\u0065":"refunded"',
    ],
)
def test_other_text_under_a_stored_hash_gets_its_own_hash(text):
    disk, log = new_log()
    add(log, "secret")
    [payload] = segments(rewrite(disk, ids=[1])[0])
    forged = payload.replace(ERASED_MESSAGE, text)

    [leaf] = entry_lines_with_metadata(forged, next(iter_batch_spans(forged)), MERKLE_LEAF_FIELDS)

    assert leaf_hash(leaf) == sha256(b"\0" + leaf).digest() != leaf_hash(leaves(disk)[0])


def test_every_later_header_says_that_the_log_has_erasures():
    source, log = new_log(segment_bytes_max=1)
    add(log, "a")
    add(log, "secret")
    disk, log = rewrite(source, ids=[2])
    log.close()
    log = open_log(disk, segment_bytes_max=1)
    append(log, members=list_of_nodes(1))
    append(log, "after a restart")
    append(log, "with a membership in the header")

    def flags(disk):
        return [parse_header(data[: data.index(b"\n") + 1]).has_erasures for data in segments(disk)]

    assert flags(disk) == flags(rewrite(disk)[0]) == [True] * 4
    assert flags(source) == flags(rewrite(source)[0]) == [False] * 2


def test_header_with_another_value_for_erased_requires_a_newer_version():
    line = header_line(LOG_ID, EntryId(1), GENESIS.hash, has_erasures=True)

    assert parse_header(line).unknown_required_fields == ()
    assert parse_header(line.replace(b"true", b"2")).unknown_required_fields == ("erased",)


HASH, SALTS = "ab" * 32, "0" * 32 + "1" * 32
FIELDS = f'"salts":"{SALTS}","must":{{"erased":{{"7":"{HASH}"}}}}'


def trailer(fields):
    start = '{"batch":{"first":7,"last":8,"epoch":1,"commit":0,"time":"2026-11-22T22:10:00.123Z"'
    return f'{start},{fields},"prev":"{"0" * 64}","hash":"{"0" * 64}"}}}}\n'.encode()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *(('"7"', entry_id) for entry_id in ('"6"', '"9"', '"07"', '"x"', '"\\ud800"')),
        *((HASH, digest) for digest in (HASH[1:], HASH + "a", HASH.upper(), "\\ud800")),
        *((SALTS, salts) for salts in (SALTS[:32], SALTS + "1", SALTS[::-1], SALTS[1:] + "g")),
        *((f'{{"7":"{HASH}"}}', erased) for erased in ("{}", "[7]", "true", '{"7":1}')),
        (f'"salts":"{SALTS}",', ""),
        ('"salts"', f'"salt":"{"1" * 32}","salts"'),
        ('"erased":', '"erased": '),
    ],
)
def test_invalid_erasure_is_rejected(old, new):
    assert parse_trailer(trailer(FIELDS)).erasure.leaf_hashes == {7: HASH}
    with pytest.raises(MalformedLineError):
        parse_trailer(trailer(FIELDS.replace(old, new)))


def test_erasure_beside_an_unknown_required_field_requires_a_newer_version():
    assert "later" in parse_trailer(trailer(FIELDS[:-1] + ',"later":1}')).unknown_required_fields
