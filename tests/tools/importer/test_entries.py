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

from replog.tools.importer import source
from replog.tools.importer.source import InputError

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


@pytest.mark.parametrize("layout", LAYOUTS)
def test_layouts_give_the_same_entries_however_they_are_saved(read, layout):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"):
        for ending in ("\n", "\r\n", "\r"):
            content = LAYOUTS[layout].replace("\n", ending).encode(encoding)
            assert read(content) == read(gzip.compress(content)) == MESSAGES, (encoding, ending)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("mark", ["\ufeff", ""], ids=["marked", "unmarked"])
def test_byte_order_mark_is_no_part_of_a_name_with_a_given_encoding(read, encoding, mark):
    content = f"{mark}名前,city\nZoë,Köln\n".encode(encoding)
    assert read(content, encoding=encoding) == ['{"名前":"Zoë","city":"Köln"}']


@pytest.mark.parametrize(
    "value",
    ["9" * 5000, "1.10", "1E400", "-0", r'"\ud83d x"', r'"C:\\Users"', "NaN", "-Infinity"],
    ids=range(8),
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
        ("a;b,c\n1;x,y\n", {"delimiter": ";"}, ['{"a":"1","b,c":"x,y"}']),
        ("a\nx\n", {"name": "one.csv"}, ['{"a":"x"}']),
        ("a,b\n{},{}\n{x,\n", {}, ['{"a":{},"b":{}}', '{"a":"{x","b":null}']),
        ('a,b,c\n"", ,[NaN]\n', {}, ['{"a":null,"b":" ","c":"[NaN]"}']),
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
    ('{"a":NaN}', {"topic": "{a}"}, "line 1: .*is null"),
    ("a,b\n1,2\n", {"text": ("c",)}, "no column 'c' for --text"),
    ("[" * 500_000, {}, "line 1: .*deeply"),
    ('{"a":1}\n2026\n', {}, "line 2: .*not a JSON object"),
    ("2026-11-11\n", {"format": "jsonl"}, "line 1: .*not a JSON object"),
    ('[1,"a"]\n[2,"b"]\n', {}, "line 2: .*--format jsonl"),
    ('{"Records":[{"a":1}]}', {}, "--split 'Records'"),
    ('{"Records":[{"a":1}]}', {"split": "records"}, "no object has an array 'records'"),
    ('{}\n{"a":"éé"}', {"limit": 11}, "line 2: .*12 bytes"),
    ('{}\n{"a":"' + "x" * 10**6, {"limit": 11}, "line 2: .*message_bytes_max"),
    (r'{"a":"say \\"hi\\""}', {}, "line 1: .*psql -At"),
    ("{}\n" + r'{"a":"It failed.\\nTry again."}', {}, "line 2: .*psql -At"),
    ("a\tb\n1\t\\N\n", {}, "line 2: .*CSV HEADER"),
    ('{"a":1}\n{"b":1}', {"topic": "{a}"}, "line 2: .*no field 'a'"),
    ('{"a":null}', {"topic": "t{a}"}, "line 1: .*is null"),
    ('{"a":"*"}', {"topic": "t{a}"}, "line 1: a topic must"),
    ("a,b\n,1\n", {"topic": "t{a}"}, "line 2: .*is empty"),
    ('a,b\n"x\ny",2\n3\n', {}, "line 4: .*2 cells, but this row has 1"),
    ("a,b\n1,2\n1,2,3\n", {}, "line 3: .*has 3"),
    ("a,b\nx,y,z\nx,y,z\n", {}, "line 2: .*--header-line"),
    ('a,b\n1,"x\ny', {}, "line 2: .*cut off"),
    ("a,b,\n1,x,\n2,x,y,\n", {}, "line 3: .*has 4"),
    ("Audit,by Ann,\nid,who,what\n1,x,y\n", {}, "line 1: .*more column names"),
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
    [(_, entries)] = open_reader('{"a":{"b.c":"\\u00e9"},"n":1.50}', topic="{{{a.b.c}}}/{n}")
    assert entries.topics == ["{é}/1.50"]


def test_topic_takes_a_cell_as_it_is_written(open_reader):
    [(_, entries)] = open_reader("day,sum\n24/03/2026,$5\n", topic="{day}/{sum}")
    assert entries.topics == ["24/03/2026/$5"]
    assert json.loads(entries.messages[0])["day"] == "2026-03-24"


def test_table_with_many_equal_column_names_is_read(read):
    [message] = read(",".join(["a"] * 20_000) + "\n" + ",".join(["1"] * 20_000), header_line=1)
    assert list(json.loads(message))[-1] == "a_19999"


def test_skipped_title_and_missing_line_ending_give_warnings(warnings_of):
    assert not warnings_of(CSV.encode("utf-16"))
    title, ending = warnings_of(f"Audit\n{CSV.rstrip()}")
    assert "line 2" in title
    assert "cut off" in ending


@pytest.mark.parametrize(
    ("cells", "expected", "reported"),
    [
        (["NULL", "null", "\\N", "", "{}"], ["NULL", "null", "\\N", None, {}], "lines 2, 3, 4"),
        (["{cut", "None", "[1]"], ["{cut", "None", [1]], "line 2"),
        (["see", "[1]", "below"], ["see", "[1]", "below"], "line 3"),
        (["x"] * 300 + ["{}"] * 300, ["x"] * 300 + [{}] * 300, "lines 2, 3, 4, 5, 6 and 295 more"),
    ],
)
def test_column_is_nested_if_half_of_its_values_are_json(
    read, warnings_of, cells, expected, reported
):
    table = "id,old\n" + "".join(f"1,{cell}\n" for cell in cells)
    assert [json.loads(message)["old"] for message in read(table)] == expected
    [warning] = warnings_of(table)
    assert f"({reported})" in warning


@pytest.mark.parametrize(
    ("header", "names"),
    [
        ("a,b, a", "a b a_1"),
        ("a,a,a", "a a_1 a_2"),
        ("a,a,a_1", "a a_2 a_1"),
        (",a,b", "column0 a b"),
        (",,a", "column0 column1 a"),
        ("a,column2,,", "a column2 column2_1"),
    ],
)
def test_repeated_and_unnamed_columns_get_a_name_and_a_warning(read, warnings_of, header, names):
    table = f"{header}\n0,x,[]\n"
    assert [*map(json.loads, read(table))] == [
        dict(zip(names.split(), ["0", "x", []], strict=True))
    ]
    new_names = [repr(name) for name in names.split() if name not in header.split(",")]
    assert [warning.split()[-1] for warning in warnings_of(table)] == new_names


@pytest.mark.parametrize(
    ("record", "remedy"),
    [
        ({"items": [{"a": 1}], "nextPageToken": "x"}, "--split 'items'"),
        ({"@odata.context": "x", "value": [{"a": 1}]}, "--split 'value'"),
        ({"ok": True, "logins": [{"a": 1}]}, "--split 'logins'"),
        ({"took": 1, "hits": {"hits": [{"a": 1}]}}, "jq -c '.hits.hits[]'"),
        ({"_index": "x", "_source": {"a": 1}}, "jq -c ._source"),
        ({"Id": 1, "Event": json.dumps(EVENTS[0])}, ".Event |= (fromjson"),
        ({"id": 1, "message": "a", "time": "2026-02-01T09:00:00.000Z"}, "-o raw"),
        ({"id": 1, "message": "a", "topic": "b"}, None),
        ({"order": 1, "total": 5, "items": [{"a": 1}]}, None),
        ({"id": {"time": 1}, "kind": "activity", "events": [{"a": 1}]}, None),
        ({"type": "login", "data": {"a": 1}}, None),
    ],
)
def test_only_envelopes_get_a_warning_with_the_remedy(warnings_of, record, remedy):
    warnings = warnings_of(f"{json.dumps(record)}\n" * 2)
    assert len(warnings) == bool(remedy)
    assert all(remedy in warning for warning in warnings)


def test_file_that_grows_while_it_is_read_is_refused(open_reader, tmp_path):
    entries = iter(open_reader("{}\n" * 5000))
    next(entries)
    (tmp_path / "events").write_text("{}\n" * 5001)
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
        assert sum(len(batch) for batch, _ in reader) == 801
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()


def test_message_that_windows_event_viewer_omits_from_the_header_gets_a_name(read):
    table = "Level,Event ID,Task Category\nError,4625,Logon"
    fields = {"Level": "Error", "Event ID": "4625", "Task Category": "Logon"}
    assert [*map(json.loads, read(table))] == [fields]
    assert [*map(json.loads, read(f'{table},"a,\nb"'))] == [fields | {"column3": "a,\nb"}]
    with pytest.raises(InputError, match="this row has 5"):
        read(f"{table},a,b")
