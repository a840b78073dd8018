"""Working by batch, column and day gives the same results as working record by record."""

import csv
import hashlib
import io
import json
import random
from datetime import UTC, datetime, timedelta
from tempfile import TemporaryFile

import pytest

from replog.tools.importer.options import ImportOptions
from replog.tools.importer.plan import ImportPlan, OverlapPolicy
from replog.tools.importer.preview import ImportPreview
from replog.tools.importer.record_hashes import hash_records
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.state import open_state
from replog.tools.importer.time_columns import TimeColumnReader
from replog.tools.importer.times import TimeParser

ROWS = 6000
"""With `FILLER`, these are several batches."""
FILLER = "x" * 100
CLOCK_CHANGES = {
    "UTC": "2024-12-31",
    "EST": "2024-03-10",
    "America/Los_Angeles": "2024-11-03",
    "Europe/Berlin": "2024-03-31",
    "Asia/Kolkata": "2024-02-29",
    "Australia/Lord_Howe": "2024-10-06",
    "America/Sao_Paulo": "2018-02-17",
    "Africa/Monrovia": "1972-01-07",
}


@pytest.mark.parametrize(("zone", "day"), CLOCK_CHANGES.items())
@pytest.mark.parametrize(
    "form",
    [
        "%Y-%m-%d %H:%M",
        "%Y-%m-%dT%H:%M:%S.%fZ",
        "%Y-%m-%d %H:%M:%S.500-03:30",
        "%Y-%m-%d %H:%M:%S.0 PST",
        "%d.%m.%Y %H:%M:%S +0100",
        "%b %d, %Y %I:%M:%S %p",
    ],
)
def test_column_of_times_agrees_with_the_parser_around_a_clock_change(zone, day, form):
    rng = random.Random(zone + form)
    start = datetime.fromisoformat(day).replace(tzinfo=UTC)
    parser = TimeParser(None, zone)
    column_parser = TimeParser(None, zone)
    column = TimeColumnReader(column_parser)
    for _ in range(150):
        text = (start + timedelta(days=rng.uniform(-1, 2))).strftime(form)
        try:
            expected = parser.parse(text).format()
        except ValueError:
            with pytest.raises(ValueError, match="--time-zone"):
                column.read([text], [""])
        else:
            assert column.read([text], [""]) == [expected]
    assert column_parser.assumptions() == parser.assumptions()


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_rows_keep_their_cells_and_lines_across_batches(open_reader, ending):
    rng = random.Random(ending)
    writer = csv.writer(text := io.StringIO(), lineterminator=ending, quoting=csv.QUOTE_ALL)
    writer.writerow(["n", "note"])
    expected = []
    line = 2
    for number in range(ROWS):
        breaks = rng.randrange(3)
        note = f"é{FILLER}{ending * breaks}\u2028"
        writer.writerow([number, note])
        expected.append((line, {"n": str(number), "note": note}))
        empty_rows = rng.randrange(2)
        text.write(ending * empty_rows)
        line += 1 + breaks + empty_rows
    batches = [batch for batch, _ in open_reader(text.getvalue(), format="csv")]
    assert len(batches) > 1
    records = [record for batch in batches for record in batch]
    assert [(record.line, json.loads(record.message)) for record in records] == expected


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ("2026-03-01,7", "this row has 2"),
        ("2026-03-01,7,a,b", "this row has 4"),
        ("at,org,note", "the header is repeated"),
        ('2026-03-01,7,"a"b', "text follows a closing quote"),
        ("2026-03-01,7,\0", "NUL bytes"),
        ("2026-03-01,7," + "y" * 300_000, "larger than message_bytes_max"),
        ("2026-03-01,7," + "y" * 1000, "too large"),
        ("2026-02-30,7,a", "not a valid time"),
        (",7,a", "'at' is empty"),
        ("2026-03-01,,a", "'org' is empty"),
        ("2026-03-01,*,a", "a topic must be"),
    ],
    ids=lambda value: value[:20],
)
def test_error_in_a_later_batch_names_its_line(read, row, cause):
    rows = f"2026-03-01,7,{FILLER}\n" * (ROWS // 2)
    with pytest.raises(InputError, match=f"line {ROWS // 2 + 2}: .*{cause}"):
        read(f"at,org,note\n{rows}{row}\n{rows}", limit=1000, time="at", topic="org-{org}")


def test_row_has_the_same_hash_whatever_the_order_of_columns_or_the_empty_ones(open_reader):
    expected = hashlib.sha256(b"bank\0a\0b\0x\0y").digest()[:8]
    for content in ("a,b\nx,y\n", "b,c,a\ny,,x\nv,w,\n"):
        [(batch, entries)] = open_reader(content, topic="bank")
        assert hash_records(batch, entries.topics)[:8] == expected


@pytest.mark.parametrize(
    ("first", "last", "time", "stored", "passes"),
    [
        ("12.400", "12.5", None, "12.400", 1),
        ("01.02.2026", "24.02.2026", "value", "2026-02-01", 1),
        ("12.400", '"1.000,5"', None, "12400", 2),
        ('"12,400"', '"1.000,5"', None, "12.400", 1),
        ("", "[1]", None, None, 2),
        ("01.02.2026", "02.24.2026", "value", "2026-01-02", 2),
        ("01/02/2026", "24/02/2026", "value", "2026-02-01", 1),
    ],
)
def test_last_row_of_a_large_table_decides_how_it_is_staged(
    tmp_path, read, *, first, last, time, stored, passes
):
    values = [*[first] * (ROWS // 2), last]
    rows = [f"{number},{value},{FILLER * 4}\n" for number, value in enumerate(values)]
    contents = ["n,value,note\na,2026-01-01,b\n", "n,value,note\n" + "".join(rows)]
    sources = []
    for number, content in enumerate(contents):
        (path := tmp_path / f"{number}.csv").write_text(content)
        sources.append(Source(str(path), None))
    plan = ImportPlan(ImportOptions(time=time), OverlapPolicy.REFUSE, print)
    preview = ImportPreview()
    readers = []

    def stage(reader, batches):
        readers.append(reader)
        state.add_entries(batches)

    with open_state(tmp_path / "state.db", print) as state, TemporaryFile(buffering=0) as spool:
        with state.staging(2**20):
            files = plan.read(sources, 2**20, spool, stage)
        staged = state.database.execute("SELECT id, message FROM outbox ORDER BY id")
        plan.read(sources, 2**20, spool, preview.add)
    assert len(readers) == 1 + passes
    expected = [message for content in contents for message in read(content, time=time)]
    assert staged == list(enumerate(expected, 1))
    assert json.loads(expected[1])["value"] == stored
    assert [file.count for file, _ in files] == [1, len(rows)]
    assert preview.topics == {None: len(expected)}
    assert [entry.message.decode() for entry in preview.first_entries] == expected[:3]


def stage_large_table(tmp_path, first_cells, last_cells):
    """Return the first message of a table whose last row differs from the others."""
    rows = f"{first_cells},{FILLER * 4}\n" * (ROWS // 2)
    (path := tmp_path / "table.csv").write_text(f"booked,due,note\n{rows}{last_cells},x\n")
    plan = ImportPlan(ImportOptions(), OverlapPolicy.REFUSE, print)
    preview = ImportPreview()
    with TemporaryFile(buffering=0) as spool:
        plan.read([Source(str(path), None)], 2**20, spool, preview.add)
    return json.loads(preview.first_entries[0].message)


def test_late_date_overrides_the_order_that_another_column_suggested(tmp_path):
    stored = stage_large_table(tmp_path, "24/03/2026,01/02/2026", "24/03/2026,03/24/2026")
    assert (stored["booked"], stored["due"]) == ("2026-03-24", "2026-01-02")


@pytest.mark.parametrize(
    ("last", "cause"), [("03/24/2026", "the other order"), ("24/03/60", "century")]
)
def test_unclear_late_date_is_refused_with_its_column(tmp_path, last, cause):
    with pytest.raises(InputError, match=f"'booked' is ambiguous.*{cause}"):
        stage_large_table(tmp_path, "24/03/2026,", f"{last},")
