"""The output of SQL clients gives one entry for each row, or advice for that client."""

import json

import pytest

from replog.tools.importer.source import InputError


@pytest.mark.parametrize(
    "output",
    [
        pytest.param("id|who\n1|ann\n2|bob\n(2 rows)\n", id="psql -A"),
        pytest.param("id\twho\n1\tann\n2\tbob\n", id="mysql"),
        pytest.param("id|who\n1|ann\n2|bob\n", id="sqlite3 -header"),
        pytest.param("id,who\n--,---\n1,ann\n2,bob\n", id="sqlcmd -W without a count"),
        pytest.param(
            "Changed database context to 'a'.\nid|who\n--|---\n1|ann\n2|bob\n\n(2 rows affected)\n",
            id="sqlcmd -W",
        ),
    ],
)
def test_delimited_output_gives_one_entry_for_each_row(read, output):
    for content in (output, output.replace("\n", "\r\n").encode("utf-16")):
        assert read(content) == ['{"id":"1","who":"ann"}', '{"id":"2","who":"bob"}']


REFUSED = [
    ("psql --csv", " id | who \n----+-----\n  1 | ann\n(1 row)\n\n"),
    ("psql --csv", " who \n-----\n ann\n(1 row)\n\n"),
    ("psql --csv", "-[ RECORD 1 ]\nwho | ann\nop  | login\n\n"),
    ("psql --csv", "id|who\n1|two\nlines|x\n(1 row)\n"),
    ("psql --csv", "id|who\n1|ann\n(1 row)\na|b\n2|c\n(1 row)\n"),
    ("mysql -N", "+----+-----+\n| id | who |\n+----+-----+\n|  1 | ann |\n+----+-----+\n"),
    ("mysql -N", f"{'*' * 27} 1. row {'*' * 27}\n id: 1\nwho: ann\n"),
    ("mysql -N", "id\tnote\n1\tIt failed.\\nTry again.\n"),
    ("mysql -N", "id\twho\n1\tCORP\\\\tom\n"),
    ("mysql -N", "id\tpath\n1\tC:\\\\new\n"),
    ("mysql -N", r'{"path": "C:\\\\new"}'),
    ("sqlite3 -csv", "1|ann\n2|bob\n"),
    ("sqlite3 -csv", "id|who\n1|a|b\n2|c\n"),
    ("sqlite3 -csv", "id  who\n--  ---\n1   ann\n"),
    ("sqlite3 -csv", "   id = 1\n  who = ann\n"),
    ("sqlite3 -csv", "| id | who |\n|----|-----|\n| 1  | ann |\n"),
    ("sqlite3 -csv", "┌─────┐\n│ who │\n├─────┤\n│ ann │\n└─────┘\n"),
    ("sqlcmd -W", "id   who  \n---- -----\n   1 ann  \n\n(1 rows affected)\n"),
    ("sqlcmd -W", "id  ,who  \n----,-----\n   1,ann  \n"),
    ("FOR JSON", "id,who\n--,---\n1,Doe, Ann\n"),
    ("NOCOUNT", '{"id":1}\n\n(1 rows affected)\n'),
]


@pytest.mark.parametrize(("advice", "output"), REFUSED, ids=range(len(REFUSED)))
def test_inexact_output_is_refused_with_advice_for_its_client(read, advice, output):
    for name in ("rows", "rows.csv"):
        with pytest.raises(InputError, match=advice):
            read(output, name)


@pytest.mark.parametrize("row", ['{"id": 1}', '{"id": 1, "who": "ann"}'])
@pytest.mark.parametrize("column", ["event", "?column?"])
def test_column_name_above_json_gets_advice(read, column, row):
    for name in ("rows", "rows.json"):
        with pytest.raises(InputError, match="mysql -N"):
            read(f"{column}\n{row}\n", name)


def test_prose_without_a_header_gets_advice_if_a_client_would_use_its_delimiter(read):
    with pytest.raises(InputError, match=r"--format lines.*sqlite3 -csv"):
        read("1|It failed.\n2|It worked.\n")


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("iris.csv", "5.1,3.5,setosa\n4.9,3.0,setosa\n", "may not be a header"),
        ("rows.json", 'var rows = [\n{"id": 1}]\n', "malformed"),
        ("bank.csv", "day;amount\n1;2\n3\n4;5\n", "cut off"),
        ("app.log", "The server has started.\nThe server has stopped.\n", "neither JSON"),
        ("app.log", "INFO: started, at last\nINFO: stopped, at last\n", "neither JSON"),
    ],
)
def test_file_that_looks_like_no_client_gets_no_advice_on_clients(read, name, content, cause):
    with pytest.raises(InputError, match=cause) as refusal:
        read(content, name)
    assert "sql" not in str(refusal.value).rpartition(name)[2].lower()


def test_dashes_in_a_title_or_for_missing_values_are_no_underline(read):
    assert read("Audit\n-----\na,b\n-,-\n") == ['{"a":"-","b":"-"}']


@pytest.mark.parametrize(
    ("field", "value", "is_doubtful"),
    [
        ("a", r"C:\new\test", False),
        ("a", r"opened d:\new reports\notes.txt", False),
        ("a", r"\\nas\reports", False),
        ("a", r"docs\notes.txt", False),
        ("a", r"CORP\nancy", False),
        ("user", r"corp\nancy", False),
        ("a", r"sent by corp\tom", True),
        ("a", r"corp\nancy", True),
        ("a", r"corp.example\nSmith", True),
        ("a", r"sent by Corp\nancy", True),
        ("a", r"corp\n.lee, corp\t1234", True),
    ],
)
def test_windows_name_is_not_taken_for_an_escape(read, warnings_of, field, value, is_doubtful):
    event = {"id": "1", field: value}
    for text in (json.dumps(event), f"id\t{field}\n1\t{value}\n"):
        for content in (text, text.encode("utf-16")):
            assert [*map(json.loads, read(content))] == [event]
            assert len(warnings_of(content)) == is_doubtful


def test_possible_escape_in_utf16_gives_only_a_warning(warnings_of):
    [warning] = warnings_of("id\ta\n1\tIt failed.\\nTry again.\n".encode("utf-16"))
    assert "line 2" in warning


def test_quote_that_joins_rows_of_sqlite3_is_refused_until_a_format_is_given(read):
    content = 'id|note|ok\n1|"cut off|y\n2|plain|y\n3|size 5"|y\n'
    advice = r"line 2: .*--format unquoted-tsv --delimiter '\|'.*--format csv"
    for options in ({}, {"delimiter": "|"}, {"name": "events.csv"}):
        with pytest.raises(InputError, match=advice):
            read(content, **options)
    assert len(read(content, format="unquoted-tsv", delimiter="|")) == 3
    assert len(read(content, format="csv")) == 1
    assert len(read('id|note|ok\n1|"two\nlines"|y\n')) == 1
