"""The list of segments, whose sealed part a node encodes only once."""

import json
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

from replog.http.routes.read import segments
from replog.storage.reading import lookup
from tests.storage.logs import append_durably, new_log


class NodeOfLog:
    """The parts of a node that the list is read from."""

    def __init__(self, count, text="x"):
        _, self.log = new_log()
        self.reader = self
        for _ in range(count):
            append_durably(self.log, text * 600)

    @property
    def first_id(self):
        return self.log.first_id

    @property
    def commit_watcher(self):
        return SimpleNamespace(visible_id=self.log.head.last_id)

    async def segments(self, committed_id, first_ids):
        return lookup.committed_segments(self.log.segment_set, committed_id, first_ids)


async def listed(segment_list):
    found = json.loads(bytes(await segment_list.encode()))
    return [(one["first"], one["bytes"], one["hash"], one["sealed"]) for one in found]


async def test_list_follows_appends_trims_truncations_and_a_replaced_log():
    random, node = Random(1), NodeOfLog(0)
    segment_list = segments._SegmentList(node)
    for step in range(150):
        log = node.log
        assert await listed(segment_list) == [
            (one.first_id, one.end.offset, one.end.head.hash.hex(), one.is_sealed)
            for one in lookup.committed_segments(log.segment_set, log.head.last_id)
        ]
        if step % 50 == 49:
            node.log = NodeOfLog(log.head.last_id, text=f"{step % 7}").log
        elif step % 7 == 6:
            some_id = random.randint(log.first_id, log.head.last_id)
            if step % 2:
                log.trimmer.trim(log.trimmer.boundary(some_id))
            else:
                log.truncate(lookup.batch_boundaries_around(log.segment_set, some_id)[0])
        else:
            for _ in range(random.randint(1, 3)):
                append_durably(log, "x" * random.choice([10, 600, 1100]))


async def test_repeated_request_encodes_only_the_newest_segments(monkeypatch):
    node = NodeOfLog(40)
    segment_list = segments._SegmentList(node)
    before = await listed(segment_list)
    monkeypatch.setattr(segments, "_encode_segment", Mock(wraps=segments._encode_segment))
    node.log.trimmer.trim(node.log.trimmer.boundary(before[3][0]))

    assert await listed(segment_list) == before[3:]
    assert segments._encode_segment.call_count == 2 < len(before[3:])
