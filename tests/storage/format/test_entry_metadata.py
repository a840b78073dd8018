"""Entry metadata and Merkle leaves match docs/internals/storage-format.md."""

import json
from hashlib import sha256

import pytest

from replog.common.json_depth import DEPTH_MAX
from replog.core.types import GENESIS, EntryId, Epoch
from replog.storage.format.batches import encode_batch
from replog.storage.format.entry_metadata import (
    MERKLE_LEAF_FIELDS,
    MetadataFields,
    entry_lines_with_metadata,
    inline_json_message,
)
from replog.storage.format.lines import encode_message, header_line
from replog.storage.format.trailers import TrailerFields
from tests.support.single_segment import LOG, START_MS, verify

SALT = bytes(range(16))


def rendered_lines(wanted, *texts, **options):
    batch = encode_batch(
        after=GENESIS,
        messages=[*map(encode_message, texts)],
        epoch=Epoch(1),
        committed_id=EntryId(0),
        time_ms=START_MS,
        header=header_line(LOG, EntryId(1), bytes(32)),
        fields=TrailerFields(**options),
    )
    [span] = verify(batch.payload).batches
    return [line.decode() for line in entry_lines_with_metadata(batch.payload, span, wanted)]


def test_leaf_has_all_fields_in_order_and_its_own_salt():
    options = {"topics": {'ü"': (2,)}, "authors": ((1, "a b"), (2, "web"), (3, None)), "salt": SALT}
    lines = rendered_lines(MERKLE_LEAF_FIELDS, 'x"}\n', "y", "z", **options)
    time = json.loads(lines[0])["time"]
    salts = [sha256(f"{SALT.hex()}/{number}".encode()).hexdigest()[:32] for number in (1, 2, 3)]
    assert lines == [
        f'{{"id":1,"message":"x\\"}}\\n","time":"{time}","by":"a b","salt":"{salts[0]}"}}',
        f'{{"id":2,"message":"y","topic":"ü\\"","time":"{time}","by":"web","salt":"{salts[1]}"}}',
        f'{{"id":3,"message":"z","time":"{time}","salt":"{salts[2]}"}}',
    ]


def test_leaf_of_an_older_batch_has_no_salt_and_shares_the_batch_author():
    assert [[*json.loads(line)] for line in rendered_lines(MERKLE_LEAF_FIELDS, "x")] == [
        ["id", "message", "time"]
    ]
    lines = rendered_lines(MERKLE_LEAF_FIELDS, "x", "y", authors=((1, "web"),))
    assert [json.loads(line)["by"] for line in lines] == ["web", "web"]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('{"a": 1.10,\n "b":[ ]}', '{"a":1.10,"b":[]}'),
        ("[1, 2]", "[1,2]"),
        ("17", '"17"'),
        ("{no", '"{no"'),
        ("[1] x", '"[1] x"'),
        ("[" * 5000, '"' + "[" * 5000 + '"'),
    ],
)
def test_json_option_returns_arrays_and_objects_as_values(text, value):
    assert rendered_lines(MetadataFields(json=True), text) == [f'{{"id":1,"message":{value}}}']


@pytest.mark.parametrize("depth", [DEPTH_MAX, DEPTH_MAX + 1, 3_000, 200_000])
def test_message_is_inlined_only_up_to_the_limit_on_nesting(depth):
    message = "[" * depth + json.dumps('\\"' + "[" * 2 * DEPTH_MAX) + "]" * depth
    line = b'{"id":1,"message":' + json.dumps(message).encode()
    returned = json.loads(inline_json_message(line) + b"}")["message"]
    assert returned == (json.loads(message) if depth == DEPTH_MAX else message)
