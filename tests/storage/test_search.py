"""Scans by author and text, compared with filtering the appended entries."""

import json
from random import Random

from replog.storage import search
from replog.storage.files import PosixFilesystem
from replog.storage.search import SearchTerms
from tests.storage.logs import append, open_log

PIECES = ("n", "\n", "\\", '"', "ü", "\x01", "u0001", "id", "1", "}", "word")
AUTHORS = ("ada", "ad", 'b"en', None)


def test_scan_matches_the_decoded_message_and_the_author_of_each_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(search, "SCAN_BYTES", 1)
    random, entries = Random(1), []
    log = open_log(PosixFilesystem(), directory=str(tmp_path), segment_bytes_max=3000)
    for _ in range(30):
        messages = ["".join(random.choices(PIECES, k=3)) for _ in range(random.randint(1, 4))]
        authors = random.choices(AUTHORS, k=len(messages))
        append(
            log,
            *messages,
            authors=tuple(enumerate(authors, len(entries) + 1)) if any(authors) else (),
        )
        entries += zip(messages, authors, strict=True)
    for by in AUTHORS:
        for text in (*PIECES, "\\n", "message", None):
            first, last = sorted(random.sample(range(1, len(entries) + 1), 2))
            expected = [
                {"id": entry_id, "message": message}
                for entry_id, (message, author) in enumerate(entries, 1)
                if first <= entry_id <= last and by in {None, author} and (text or "") in message
            ]
            found = []
            while first <= last:
                lines, done = log.scan(first, last, SearchTerms(by, text))
                found += map(json.loads, lines.splitlines())
                first = done + 1
            assert found == expected, (by, text)
    log.close()
