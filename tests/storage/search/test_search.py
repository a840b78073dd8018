"""Scans by author and text, compared with filtering the appended entries."""

import json
from itertools import product
from random import Random

import pytest

from replog.core.errors import DamagedLogError
from replog.storage.files import PosixFilesystem
from replog.storage.search import search
from replog.storage.search.search import SearchFilter, scan
from tests.storage.logs import append, open_log

PIECES = ("n", "\n", "\\", '"', "ü", "\x01", "u0001", "id", "1", "}", "word", "Ü", "ß", "Word", "É")
PIECES += ("\x1f", "f")
TEXTS = (*PIECES, "\\n", "message", "sag", "SS", "01", ":1", "1,", "{", "d", '"}', 'n"', None)
AUTHORS = ("ada", "ad", 'b"en', None)


@pytest.mark.parametrize(
    ("few_matches", "short_line"),
    [
        (1, 0),
        pytest.param(1, 10_000, marks=pytest.mark.slow),
        pytest.param(100, 0, marks=pytest.mark.slow),
    ],
)
def test_scan_matches_the_decoded_message_and_the_author_of_each_entry(
    tmp_path, monkeypatch, few_matches, short_line
):
    monkeypatch.setattr(search, "SCAN_BYTES", 1)
    monkeypatch.setattr(search, "YIELDING_SCAN_BYTES", 300)
    monkeypatch.setattr(search, "SKIP_AHEAD_MATCHES_MAX", few_matches)
    monkeypatch.setattr(search, "SHORT_LINE_BYTES", short_line)
    random, entries = Random(1), []
    log = open_log(PosixFilesystem(), directory=str(tmp_path), segment_bytes_max=1000)
    for _ in range(100):
        messages = ["".join(random.choices(PIECES, k=3)) for _ in range(random.randint(1, 4))]
        authors = random.choices(AUTHORS, k=len(messages))
        append(
            log,
            *messages,
            authors=tuple(enumerate(authors, len(entries) + 1)) if any(authors) else (),
        )
        entries += zip(messages, authors, strict=True)
    ids = range(1, len(entries) + 1)
    for by, text, fold in product(AUTHORS, TEXTS, (str, str.casefold)):
        first, last = sorted(random.sample(ids, 2))
        among = random.choice([None, sorted(random.sample(ids, len(ids) * 3 // 4))])
        expected = [
            {"id": entry_id, "message": message}
            for entry_id, (message, author) in enumerate(entries, 1)
            if first <= entry_id <= last and entry_id in (among or ids)
            if by in {None, author} and fold(text or "") in fold(message)
        ]
        found, search_filter = [], SearchFilter(by, text, ignores_case=fold is not str)
        while first <= last:
            remaining = among and [entry_id for entry_id in among if entry_id >= first]
            matches, lines = scan(
                log.segment_set, first, last, search_filter, remaining, is_yielding=first % 4 == 0
            )
            step = [*map(json.loads, lines.splitlines())]
            assert [entry["id"] for entry in step] == [*matches.ids]
            found += step
            first = matches.last + 1
        assert found == expected, search_filter
    log.close()


@pytest.mark.parametrize("short_line", [0, 10_000])
@pytest.mark.parametrize("garbage", [b"\0" * 30, b"\n" * 30], ids=["zeros", "newlines"])
def test_scan_reports_lines_that_were_overwritten_after_verification(
    tmp_path, monkeypatch, garbage, short_line
):
    monkeypatch.setattr(search, "SHORT_LINE_BYTES", short_line)
    log = open_log(PosixFilesystem(), directory=str(tmp_path))
    append(log, "one", "two", "three")
    assert len(scan(log.segment_set, 1, 3, SearchFilter(contains="t"))[0].ids) == 2
    [path] = tmp_path.rglob("*.ndjson")
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(b"one"))
        file.write(garbage)
    with pytest.raises(DamagedLogError):
        scan(log.segment_set, 1, 3, SearchFilter(contains="t"))
    log.close()
