"""The comparison in windows agrees with a plain count of the records."""

import random
from itertools import pairwise

import pytest

from replog.tools.importer import record_hashes
from replog.tools.importer.record_hashes import HashChunk, HashedFile, find_shared, hash_records
from replog.tools.importer.records import RecordBatch


def hashed(records, chunk_records):
    hashes = [hash_records(RecordBatch([1], [record.encode()]), [None]) for record in records]
    parts = [hashes[at : at + chunk_records] for at in range(0, len(hashes), chunk_records)]
    return HashedFile(records, [HashChunk(len(p), lambda p=p: b"".join(p)) for p in parts])


def is_shared(items, earlier):
    return [
        items[: index + 1].count(item) <= max((other.count(item) for other in earlier), default=0)
        for index, item in enumerate(items)
    ]


@pytest.mark.parametrize("among_new", [True, False])
@pytest.mark.parametrize("seed", range(20))
def test_shared_records_are_found_across_chunks_and_windows(monkeypatch, seed, among_new):
    rng = random.Random(seed)
    monkeypatch.setattr(record_hashes, "WINDOW_RECORDS", rng.randrange(1, 40))
    texts = ["".join(rng.choices("abcdefg", k=rng.randrange(2, 20))) for _ in range(6)]
    files = [hashed(text, rng.randrange(1, 8)) for text in texts]
    for index, result in enumerate(find_shared(files[:2], files[2:], among_new=among_new), 2):
        earlier = texts[: index if among_new else 2]
        assert list(result.is_equal) == is_shared(texts[index], earlier)
        pairs = is_shared([*pairwise(texts[index])], [[*pairwise(text)] for text in earlier])
        assert list(result.is_in_run) == [a or b for a, b in pairwise([False, *pairs, False])]


@pytest.mark.parametrize(
    ("other", "expected"), [("abcd", True), ("defg", True), ("cdef", False), ("abcdefg", False)]
)
def test_file_extends_another_only_at_one_end(other, expected):
    assert hashed("abcdefg", 2).extends(hashed(other, 3)) == expected
