"""Scans of JSON messages by text and field, compared with a brute-force filter."""

import json
from random import Random

import pytest

from replog.storage.files import PosixFilesystem
from replog.storage.reading import search
from replog.storage.reading.json_search import FieldCondition
from replog.storage.reading.search import SearchFilter
from tests.storage.logs import append, open_log
from tests.support.variants import slow_except

WORDS = ("42", "a", "Mü", "ß", "ss", "K", "\u212a", "😀", "𐐀", "/", "\\", '"', "\n", "u00", " ", "")
KEYS = ("a", "b", "a.b", "ü", "")
SCALARS = ("42", "421", "-42", "42.0", "4e2", "true", "false", "null")


class Scalar(str):
    """A number or a keyword, as it is written."""

    __slots__ = ()


def random_text(random):
    return "".join(random.choices(WORDS, k=random.randint(1, 2)))


def random_value(random, depth):
    kind, size = (
        random.randrange(2 if depth == 0 else 0, 4 if depth < 3 else 2),
        random.randrange(4),
    )
    if kind < 2:
        return random_text(random) if kind else Scalar(random.choice(SCALARS))
    children = [random_value(random, depth + 1) for _ in range(size)]
    return children if kind == 2 else tuple((random.choice(KEYS), child) for child in children)


def write_character(random, character):
    digits = character.encode("utf-16-be").hex(" ", 2).split()
    escaped = "".join(f"\\u{random.choice([unit, unit.upper()])}" for unit in digits)
    plain = json.dumps(character, ensure_ascii=False)[1:-1]
    return random.choice([escaped, plain, plain, plain.replace("/", "\\/")])


def write(random, value):
    """Return `value` as JSON with random escapes and white space."""
    if isinstance(value, Scalar):
        text = value
    elif isinstance(value, str):
        text = '"' + "".join(write_character(random, character) for character in value) + '"'
    elif isinstance(value, list):
        text = "[" + ",".join(write(random, child) for child in value) + "]"
    else:
        pairs = (f"{write(random, key)}:{write(random, child)}" for key, child in value)
        text = "{" + ",".join(pairs) + "}"
    before, after = random.choices(["", "", "", " ", "\n", "\t", "\r"], k=2)
    return before + text + after


def leaves(value, path=()):
    if isinstance(value, str):
        yield path, str(value)
    elif isinstance(value, list):
        for child in value:
            yield from leaves(child, path)
    else:
        for key, child in value:
            yield None, key
            yield from leaves(child, (*path, key))


def is_match(message, document, wanted):
    fold = str.casefold if wanted.ignores_case else str
    texts = [message, *(text for _, text in leaves(document))]
    fields = {FieldCondition(".".join(path), text) for path, text in leaves(document) if path}
    return any(fold(wanted.contains or "") in fold(text) for text in texts) and fields >= {
        *wanted.where
    }


def found_ids(log, wanted, *, is_yielding=False):
    ids, first = [], 1
    while first <= log.head.last_id:
        matches, lines = log.scan(first, log.head.last_id, wanted, is_yielding=is_yielding)
        assert [json.loads(line)["id"] for line in lines.splitlines()] == [*matches.ids]
        ids += matches.ids
        first = matches.last + 1
    return ids


@pytest.fixture
def log(tmp_path):
    log = open_log(PosixFilesystem(), directory=str(tmp_path))
    yield log
    log.close()


@pytest.mark.parametrize("seed", slow_except(range(3), 0))
def test_scan_agrees_with_a_brute_force_filter(log, monkeypatch, seed):
    monkeypatch.setattr(search, "YIELDING_SCAN_BYTES", 3000)
    random, entries = Random(seed), []
    for _ in range(150):
        document = random_value(random, 0)
        message = write(random, document)
        is_cut = random.random() < 0.1
        entries.append((message.rstrip()[:-1], []) if is_cut else (message, document))
    for start in range(0, len(entries), 30):
        append(log, *(message for message, _ in entries[start : start + 30]))
    match_count = 0
    for _ in range(120):
        sample = [*leaves(random.choice(entries)[1])]
        fields = [FieldCondition(".".join(path), text) for path, text in sample if path]
        where = random.sample(fields, min(len(fields), random.randrange(3)))
        text = None if where and random.random() < 0.7 else random_text(random) or "ü"
        wanted = SearchFilter(None, text, random.random() < 0.5, tuple(where))
        expected = [id_ for id_, entry in enumerate(entries, 1) if is_match(*entry, wanted)]
        assert found_ids(log, wanted, is_yielding=random.random() < 0.5) == expected, wanted
        match_count += len(expected)
    assert match_count > 200


def test_only_an_object_or_array_is_decoded(log):
    append(log, '"\\u00fc"', "\\u00fc", '{"a":"\\u00fc","b":NaN}', '{"a":"\\u00fc","b":"\\ud83d"}')
    assert found_ids(log, SearchFilter(contains="ü")) == [4]
    assert found_ids(log, SearchFilter(where=(FieldCondition("a", "ü"),))) == [4]


@pytest.mark.slow
def test_deep_nesting_does_not_hide_a_message(log):
    deep = '[0,{"b":' * 10_000 + '["]\\"[","\\u00fc"]' + "},[]]" * 10_000
    valid = f' {{"x":{deep},"a":{{"id":42}}}}\n'
    invalid = [valid[:-2], valid + "]", valid + "[]", valid + '"', valid.replace("[]]", "[}]")]
    invalid += [valid.replace("[]]", "[NaN]]"), valid.replace("[]]", "-[]]")]
    append(log, valid, *invalid)
    assert found_ids(log, SearchFilter(contains="ü")) == [1]
    assert found_ids(log, SearchFilter(where=(FieldCondition("a.id", "42"),))) == [1]


def test_text_with_many_different_characters_is_found(log):
    text = "".join(map(chr, range(0x4E00, 0x5E00, 16)))
    append(log, json.dumps([text]), json.dumps([text[1:]]))
    assert found_ids(log, SearchFilter(contains=text)) == [1]


@pytest.mark.parametrize(
    "wanted",
    [
        SearchFilter(contains="Müller"),
        SearchFilter(contains="müLLER", ignores_case=True),
        SearchFilter(where=(FieldCondition("id", "57"),)),
    ],
)
def test_lines_with_other_escapes_or_longer_numbers_are_not_decoded(log, monkeypatch, wanted):
    others = [json.dumps({"id": 570 + n, "at": "10:57:07", "name": "Zürich"}) for n in range(50)]
    append(log, *others, json.dumps({"id": 57, "name": "Müller"}))
    decoded, decode = [], search._decode_entries
    monkeypatch.setattr(
        search, "_decode_entries", lambda lines: decoded.append(lines) or decode(lines)
    )
    assert found_ids(log, wanted) == [51]
    assert b"rich" not in b"".join(decoded)
