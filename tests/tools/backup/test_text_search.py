"""The matcher of erasures misses no encoding of a text, and no place in a stored line."""

import html
import json
import unicodedata
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.storage.format.lines import encode_message, entry_line
from replog.tools.backup.text_search import TextSearch, _folded_forms, fold
from replog.tools.backup.traces import Place, Trace, find_traces

WORDS = st.text("abfnu0é ßıİΣŁ😀\"'\\/\n\b%&;+@", max_size=6)
TEXTS = WORDS.filter(bool)
CASES = st.sampled_from(
    [str, str.upper, str.lower, lambda text: unicodedata.normalize("NFD", text)]
)


def escape_everything(text):
    digits = text.encode("utf-16-be").hex().upper()
    return "".join(f"\\u{digits[start : start + 4]}" for start in range(0, len(digits), 4))


JSON_ENCODERS = st.sampled_from(
    [
        lambda text: json.dumps({"name": text}),
        lambda text: json.dumps([text], ensure_ascii=False),
        lambda text: json.dumps(text).replace("/", "\\/"),
        escape_everything,
    ]
)


def search_for(text, *exceptions):
    return TextSearch((fold(text),), tuple(map(fold, exceptions)))


def encode(content, encoders):
    for encoder in encoders:
        content = encoder(content)
    return content


@given(WORDS, TEXTS, WORDS, CASES, st.lists(JSON_ENCODERS, max_size=3))
def test_text_is_found_in_a_message_and_in_a_file_under_any_json(before, text, after, case, layers):
    message = encode(before + case(text) + after, layers)
    search = search_for(text)
    line = entry_line(5, encode_message(message))

    assert search.spellings(message)
    assert list(find_traces(search, line)) == [Trace(Place.MESSAGE, message, 5)]
    assert list(find_traces(search, b"\xff" + line[:-2])) == [Trace(Place.OTHER)]


@given(TEXTS, CASES, st.lists(JSON_ENCODERS, max_size=2), st.lists(JSON_ENCODERS, max_size=2))
def test_text_is_found_in_a_url_inside_and_around_json(text, case, inner, outer):
    url = "/search?q=" + quote(encode(case(text), inner), safe="")

    assert search_for(text).matches(encode(url, outer))


CHARACTERS = "aiksnuf0 =+\\/\"'%&#;ßİıKü\u0307\u0308\u0316\u0301\u0338😀"
PIECES = st.sampled_from([*CHARACTERS, "&#1;", "&szlig;", "&amp;", "%C3", "%BC"])
SPELLINGS = st.sampled_from(
    [str, str, quote, escape_everything, lambda text: json.dumps(text)[1:-1]]
)


@given(st.lists(st.tuples(PIECES, SPELLINGS, SPELLINGS), max_size=8), st.data())
def test_quick_test_rules_out_no_match(parts, data):
    content = "".join(outer(inner(piece)) for piece, inner, outer in parts)
    form = data.draw(st.sampled_from(list(_folded_forms(content))))
    start = data.draw(st.integers(0, len(form)))
    text = form[start : start + data.draw(st.integers(1, 6))]
    search = TextSearch((text,))

    assert search.may_match(content.encode())
    assert search.may_match(entry_line(1, encode_message(content)))


@given(WORDS, st.lists(JSON_ENCODERS, max_size=3))
def test_absent_text_is_not_found(content, layers):
    assert not search_for("anna").matches(encode(content.replace("a", ""), layers))


@given(
    st.text("jöŁ😀.", min_size=1, max_size=3), st.booleans(), st.lists(JSON_ENCODERS, max_size=3)
)
def test_exception_hides_the_other_person_and_never_the_person(prefix, has_person, layers):
    other = f"{prefix}ann@acme"
    content = f"{other}\nann@acme" if has_person else other

    assert search_for("ann@acme", other).matches(encode(content, layers)) == has_person


@pytest.mark.parametrize(
    ("text", "content"),
    [
        ("Jürgen Müller", "q=J%C3%BCrgen+M%C3%BCller"),
        ("ann@acme", "next=%2F%3Fto%3Dann%2540acme"),
        ("Müller", "<b>M&uuml;ller</b>"),
        ("Müller", json.dumps("M&#252;ller").replace("&", "\\u0026")),
        ("O'Brien", html.escape("O'Brien")),
        ("O'Brien", repr('"O\'Brien"')),
        ("ipek yilmaz", "İpek Yılmaz"),
    ],
)
def test_text_is_found_in_other_spellings(text, content):
    assert search_for(text).matches(content)


@pytest.mark.parametrize(
    ("text", "exception", "content"),
    [
        ("anna", "joanna", "joannanna"),
        ("ann@x", "nann@x", json.dumps("to\nann@x")),
        ("nancy@x", "jonancy@x", r'jonancy@x is "corp\nancy@x"'),
    ],
)
def test_exception_does_not_hide_a_match_that_only_resembles_it(text, exception, content):
    assert search_for(text, exception).matches(content)


@pytest.mark.parametrize(
    ("text", "content", "spellings"),
    [
        ("ann@x", "from JoAnn@x to <ann@x.org>", {"joann@x", "ann@x.org"}),
        ("ann@x", json.dumps(json.dumps({"to": "zoë\njöann@x"})), {"jöann@x"}),
        ("ann@x", "y" * 100_000 + "ann@x", {"y" * 64 + "ann@x"}),
        (
            "Jürgen",
            json.dumps(["Möller, Jürgen", "Jürgen Müller"]),
            {"möller, jürgen", "jürgen müller"},
        ),
        ("strauss@x", "ßßß Strauß@x", {"strauss@x"}),
        ("4711", '{"a":"pay 47110 now","id":4711}', {"47110", "4711"}),
    ],
    ids=["address", "nested", "huge-word", "name", "case-folding", "number"],
)
def test_spelling_is_the_whole_word_and_for_a_name_its_neighbours(text, content, spellings):
    assert search_for(text).spellings(content) == spellings


def trailer(**fields):
    numbers = dict.fromkeys(["first", "last", "epoch", "commit"], 4711)
    hashes = dict.fromkeys(["salt", "prev", "hash"], "ab4711" * 5)
    batch = numbers | {"time": "2026-11-22T22:10:00.123Z"} | hashes | fields
    return json.dumps({"batch": batch}, separators=(",", ":")).encode()


RANDOM_KEYS = [
    "ab4711cd" * 4,
    "ingest-" + "ab4711cd" * 4,
    "outbox-" + "ab4711cd" * 3,
    "0123456789abcdef-4711",
    "0192f3a0-4711-7000-8000-00000000a001",
]


@pytest.mark.parametrize(
    "line",
    [
        b'{"id":4711,"message":"other"}',
        b'{"id":1,"message":"x","time":"4711-11-22T22:10:00.123Z","salt":"%b"}' % (b"4711" * 8),
        trailer(keys=dict(enumerate(RANDOM_KEYS, 4711)), topics={"orders": [4711]}),
        trailer(by=[[4711, "orders"], [4712, None]], must={"erased": {"4711": "4711" * 16}}),
        trailer(consumers={"m": {"handled": 4711, "lease": "1-4711-ab", "holder": "a:4711-00ff"}}),
        trailer(consumers={"m": {"handled": 1, "failed": {"4711": "waits for entry 4711"}}}),
    ],
    ids=["entry", "export", "keys", "authors", "lease", "waiting"],
)
def test_number_in_a_generated_field_is_no_trace(line):
    assert list(find_traces(search_for("4711"), line)) == []


@pytest.mark.parametrize(
    ("line", "place"),
    [
        (b'{"id":4711,"name":"a customer"}', Place.OTHER),
        (b'{"id":1,"message":"x","customer":4711}', Place.OTHER),
        (b'{"id":1,"message":"4711","message":"x"}', Place.OTHER),
        (b'{"id":1,"message":"torn 4711', Place.OTHER),
        (b'{"id":1,"message":"\\x \xff 4711"}', Place.OTHER),
        (b'{"batch":{"first":1,"keys":{"1":"torn-4711', Place.OTHER),
        (b'{"id":1,"message":"x","topic":"c-4711"}', Place.TOPIC),
        (trailer(keys={"1": "4711"}), Place.KEY),
        (trailer(by=[[1, None], [2, "till-4711"]]), Place.TOKEN),
        (trailer(consumers={"m": {"handled": 1, "holder": "till-4711:12-00ff"}}), Place.HOLDER),
        (b'{"segment":{"consumers":{"m":{"handled":1,"failed":{"1":"E: 4711"}}}}}', Place.ERROR),
    ],
)
def test_number_anywhere_else_is_a_trace(line, place):
    assert [trace.place for trace in find_traces(search_for("4711"), line)] == [place]


@pytest.mark.parametrize("fields", [{"keys": {"1": RANDOM_KEYS[-1]}}, {"later": RANDOM_KEYS[-1]}])
def test_long_text_is_also_found_in_a_random_key_and_in_an_unknown_field(fields):
    assert any(find_traces(search_for(RANDOM_KEYS[-1]), trailer(**fields)))


@pytest.mark.parametrize("padding", range(16_378, 16_388))
def test_text_with_a_line_break_is_found_at_the_end_of_a_block(padding):
    data = b"x" * padding + b"ann\nlee"

    assert list(find_traces(search_for("ann\nlee"), data)) == [Trace(Place.OTHER)]


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ("ipek", rb"i\u0307pek"),
        ("anna", b"an&#1;na"),
        ("Müller", rb"Mu\u0308ller"),
        ("ann@x", b"ann%2540x"),
        ("strauss", rb"Strau\u00df"),
        ("a≠b", "a%3D\u0338b".encode()),
    ],
)
def test_escape_that_changes_its_neighbours_hides_no_match(text, data):
    assert search_for(text).may_match(data)


def test_deeply_escaped_entry_hides_no_match_in_its_neighbour():
    messages = ["%" + "25" * 100, "ann&#64;acme.example"]
    lines = [entry_line(n, encode_message(message)) for n, message in enumerate(messages, 1)]

    traces = find_traces(search_for("ann@acme.example"), b"".join(lines))

    assert [trace.entry_id for trace in traces] == [2]


def test_backslash_at_the_end_of_a_message_is_found_beside_an_escape():
    line = entry_line(1, encode_message("%41CME\\"))

    assert [trace.entry_id for trace in find_traces(search_for("ACME\\"), line)] == [1]
