"""Which entries a file becomes, and which files are refused."""

import csv
import gzip
import io
import json
import random
import re
import tracemalloc
import zipfile

import pytest

from replog.importer import source
from replog.importer.entries import EntryReader
from replog.importer.options import FileFormat, ImportOptions
from replog.importer.source import InputError, Source

EVENTS = [{"id": "1", "who": "Zoë, jr", "at": {"ip": "a"}}, {"id": "2", "who": "Al", "at": [1]}]
MESSAGES = [json.dumps(event, separators=(",", ":"), ensure_ascii=False) for event in EVENTS]
CSV = 'id,who,at\n1,"Zoë, jr","{""ip"": ""a""}"\n2,Al,[1]\n'
SEMICOLONS = 'id;who;at\n1;Zoë, jr;"{""ip"": ""a""}"\n2;Al;[1]\n'
LAYOUTS = {
    "lines": "\n\n".join(MESSAGES) + "\n",
    "array": json.dumps(EVENTS, indent=2, ensure_ascii=False),
    "pages": "".join(f"[{message}]" for message in MESSAGES),
    "concatenated": "".join(MESSAGES),
    "joined files": "\n\ufeff".join(MESSAGES),
    "indented": "\n".join(json.dumps(event, indent=1, ensure_ascii=False) for event in EVENTS),
    "csv": CSV,
    "semicolons": SEMICOLONS,
    "declared delimiter": f"sep=;\n{SEMICOLONS}",
    "tsv": 'id\twho\tat\n1\tZoë, jr\t{"ip":"a"}\n2\tAl\t[1]',
    "title": f"Audit export\n{CSV}",
    "padded title": f"Audit;;\nCreated;2026-02-01;\n;;\n{SEMICOLONS}",
    "title with a comma": f"Audit, March\n\n{CSV}",
    "empty rows": "\n" + CSV.replace("\n", "\n,,\n\n"),
    "empty columns": CSV.replace("\n", ",,\n"),
    "spaces": 'id, "who", at\n1, "Zoë, jr", {"ip":"a"}\n2, Al, [1]\n',
}


@pytest.fixture
def open_reader(tmp_path):
    def open_reader(content, name="events", limit=2**20, format=None, **options):
        path = tmp_path / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        options = ImportOptions(format=format and FileFormat(format), **options)
        return EntryReader(Source(str(path), options.encoding), options, limit)

    return open_reader


@pytest.fixture
def read(open_reader):
    return lambda *args, **options: [e.message.decode() for e in open_reader(*args, **options)]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_layouts_give_the_same_entries_however_they_are_saved(read, layout):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"):
        for ending in ("\n", "\r\n", "\r"):
            content = LAYOUTS[layout].replace("\n", ending).encode(encoding)
            assert read(content) == read(gzip.compress(content)) == MESSAGES, (encoding, ending)


@pytest.mark.parametrize(
    "value", ["9" * 5000, "1.10", "1E400", "-0", r'"\ud83d x"', r'"C:\\Users"'], ids=range(6)
)
def test_json_values_keep_their_spelling(read, value):
    record, expected = f'{{"t": "x", "v": {value}}}', f'{{"t":"x","v":{value}}}'
    assert read(f"{record}\n{record}\n", topic="{t}") == [expected] * 2
    assert read(f"[{record}]") == [expected]


@pytest.mark.parametrize(
    ("content", "options", "expected"),
    [
        ('{"a":1,"R":[{"b":2},"x"],"z":1}{"R": 3}', {"split": "R"}, ['{"b":2}', "x", '{"R":3}']),
        ('[{"R":[[1]]},{"R":[]},{}]', {"split": "R"}, ["[1]", "{}"]),
        ('{"R":[{"b":2}]}', {"format": "json"}, ['{"R":[{"b":2}]}']),
        ('{"id":1,"items":[{"a":1}]}\n' * 2, {}, ['{"id":1,"items":[{"a":1}]}'] * 2),
        ('[{"id":1,"items":[{"a":1}]}]', {}, ['{"id":1,"items":[{"a":1}]}']),
        ("[1, 2]\n3\n", {"format": "jsonl"}, ["[1,2]", "3"]),
        (r'{"a":"C:\\new"}', {"format": "json"}, [r'{"a":"C:\\new"}']),
        (" a,b\r\n\n{\u2028x", {"format": "lines"}, [" a,b", "{\u2028x"]),
        ('a\tb\n"x" y\t"\n', {"format": "unquoted-tsv"}, [r'{"a":"\"x\" y","b":"\""}']),
        (b"a,b\n\xe9,007\n", {"encoding": "cp1252"}, ['{"a":"é","b":"007"}']),
        ("x,y,z\n2025,2026\n1,2\n", {"header_line": 2}, ['{"2025":"1","2026":"2"}']),
        ("a;b,c\n1;2,3\n", {"delimiter": ";"}, ['{"a":"1","b,c":"2,3"}']),
        ("a\nx\n", {"name": "one.csv"}, ['{"a":"x"}']),
        ("a,b\n{},{}\n{x,\n", {}, ['{"a":"{}","b":{}}', '{"a":"{x","b":""}']),
    ],
)
def test_options_and_content_determine_the_entries(read, content, options, expected):
    assert read(content, **options) == expected


def workbook():
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        archive.writestr("xl/workbook.xml", "")
    return content.getvalue()


REFUSED = [
    ('{"a":1}\n\n{"a":}\n', {}, "line 3: .*malformed"),
    ('{"a":1}\n{"a":1\n{"a":1}\n', {}, "line 2: .*malformed"),
    ('{"a":1}\n{"a":"x', {}, "line 2: .*cut off"),
    ('[{"a":1},\n{"a":1}', {}, "line 2: .*cut off"),
    ('[{"a":1}\n{"a":1}]', {}, "line 2: .*expected , or ]"),
    ('{"a":NaN}', {}, "line 1: .*NaN"),
    ("[" * 500_000, {}, "line 1: .*deeply"),
    ('{"a":1}\n2026\n', {}, "line 2: .*not a JSON object"),
    ("2026-11-11\n", {"format": "jsonl"}, "line 1: .*not a JSON object"),
    ('[1,"a"]\n[2,"b"]\n', {}, "line 2: .*--format jsonl"),
    ('{"Records":[{"a":1}]}', {}, "--split 'Records'"),
    ('{"Records":[{"a":1}]}', {"split": "records"}, "no object has an array 'records'"),
    ('{}\n{"a":"éé"}', {"limit": 11}, "line 2: .*12 bytes"),
    ('{}\n{"a":"' + "x" * 10**6, {"limit": 11}, "line 2: .*message_bytes_max"),
    (r'{"a":"say \\"hi\\""}', {}, "line 1: .*psql -At"),
    ("{}\n" + r'{"a":"one\\ntwo"}', {}, "line 2: .*psql -At"),
    ("a\tb\n1\t\\N\n", {}, "line 2: .*CSV HEADER"),
    ('{"a":1}\n{"b":1}', {"topic": "{a}"}, "line 2: .*no field 'a'"),
    ('{"a":null}', {"topic": "t{a}"}, "line 1: .*is null"),
    ('{"a":"*"}', {"topic": "t{a}"}, "line 1: a topic must"),
    ("a,b\n,1\n", {"topic": "t{a}"}, "line 2: .*is empty"),
    ("a,b, a\n1,2,3\n", {}, "line 1: .*'a' is repeated"),
    ('a,b\n"x\ny",2\n3\n', {}, "line 4: .*2 cells, but this row has 1"),
    ("a,b\n1,2\n1,2,3\n", {}, "line 3: .*has 3"),
    ("a,b\nx,y,z\nx,y,z\n", {}, "line 2: .*--header-line"),
    ('a,b\n1,"x\ny', {}, "line 2: .*cut off"),
    (",a\nx,y\nx,y\n", {}, "line 2: column 1 .*no name"),
    ("a,b\n1,2\n\ufeffa,b\n", {}, "line 3: the header is repeated"),
    ("1,x\n2,y\n", {}, "line 1: .*--header-line"),
    ("a;b,c\n1;2,3\n", {}, "--delimiter"),
    ("a,b\n1,2\n", {"split": "a"}, "only to JSON"),
    ("[INFO] started\n", {}, "--format lines"),
    ("2026-02-01 09:00:00,123 up\n" * 3, {}, "--format lines"),
    (b"a,b\n" + b"1,2\n" * 9000 + b"\xe9,2\n", {}, "line 9002: .*--encoding"),
    (gzip.compress(b"{}\n")[:-4], {}, "cut off"),
    (gzip.compress(b"{}\n")[:-8] + bytes(8), {}, "damaged"),
    ('{"Records":[{"a":1}]}\n' * 2, {}, "--split 'Records'"),
    ('{"hits":{"n":1,"hits":[{"a":1}]}}', {}, "jq -c '.hits.hits"),
    ('[[{"a":1}],[{"a":2}]]', {}, "array of objects"),
    ("a,b\nx,y\n\nx,y,z\nu,v,w\n", {}, "line 4: .*like a table"),
    ("a\nb\nc\nx|y\nu|v\n", {}, "line 4: .*like a table"),
    ("Audit, May\n\nid,user\n1,a\n", {}, "line 1: .*like a title"),
    ("<html>\n</html>\n", {"name": "events.csv"}, "line 1: .*like a value"),
    ('id\tq\n1\t"hi\n2\t5"\n', {}, "line 2: .*unquoted-tsv"),
    ("a,b\n1,é\n", {"encoding": "cp1252"}, "is UTF-8"),
    (workbook(), {}, "is a workbook; .*CSV UTF-8"),
]


@pytest.mark.parametrize(("content", "options", "cause"), REFUSED, ids=range(len(REFUSED)))
def test_bad_or_ambiguous_file_is_refused_with_its_line_and_cause(
    read, tmp_path, content, options, cause
):
    with pytest.raises(InputError, match=f"^{re.escape(str(tmp_path))}/events.*{cause}"):
        read(content, **options)


def test_topic_takes_nested_dotted_and_numeric_fields(open_reader):
    [entry] = open_reader('{"a":{"b.c":"\\u00e9"},"n":1.50}', topic="{{{a.b.c}}}/{n}")
    assert entry.topic == "{é}/1.50"


def test_skipped_title_and_missing_line_ending_give_warnings(open_reader):
    assert not open_reader(CSV.encode("utf-16")).warnings
    title, ending = open_reader(f"Audit\n{CSV.rstrip()}").warnings
    assert "line 2" in title
    assert "cut off" in ending


def test_cell_that_prevents_nesting_gives_a_warning(open_reader):
    list(reader := open_reader("a,b\n1,{}\n2,NULL\n"))
    [warning] = reader.warnings
    assert "line 3" in warning


def test_file_that_grows_while_it_is_read_is_refused(open_reader, tmp_path):
    entries = iter(open_reader("{}\n" * 50))
    next(entries)
    (tmp_path / "events").write_text("{}\n" * 51)
    with pytest.raises(InputError, match="still being written"):
        list(entries)


def random_text(rng):
    return "x" + "".join(rng.choices('a ,;\t"\\\n\r{}[]é😀', k=rng.randrange(12)))


@pytest.mark.parametrize("seed", range(10))
def test_json_is_read_across_any_chunk_boundary_and_refused_if_cut(read, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(source, "CHUNK_BYTES", rng.randrange(1, 90))
    events = [
        rng.choice([{random_text(rng): [None, 1e-9]}, rng.random() * 1e30]) for _ in range(30)
    ]
    text = json.dumps({"R": events}, indent=rng.choice([None, 2]))
    assert [*map(json.loads, read(text, split="R"))] == events
    assert [*map(json.loads, read("\n".join(map(json.dumps, events)), format="jsonl"))] == events
    for end in rng.sample(range(1, len(text)), 10):
        with pytest.raises(InputError):
            read(text[:end], split="R")


@pytest.mark.parametrize("seed", range(12))
def test_csv_cells_are_unchanged(read, seed):
    rng = random.Random(seed)
    rows = [{name: random_text(rng) for name in "abc"} for _ in range(20)]
    rows[3]["b"] += "y" * 200_000
    writer = csv.DictWriter(text := io.StringIO(), "abc", delimiter=",;\t"[seed % 3])
    writer.writeheader()
    writer.writerows(rows)
    assert [*map(json.loads, read(text.getvalue(), format="csv"))] == rows


@pytest.mark.parametrize(
    ("start", "record", "end", "options"),
    [
        ('{"R":[', '{"a":"%s"},', "{}]}", {"split": "R"}),
        ("", '{"a":"%s"}\n', "{}", {}),
        ("a,b\n", "%s,[]\n", "x,", {}),
    ],
)
def test_memory_does_not_grow_with_the_file(open_reader, start, record, end, options):
    reader = open_reader(start + record % ("x" * 10_000) * 800 + end, **options)
    tracemalloc.start()
    try:
        assert sum(1 for _ in reader) == 801
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()
