"""The lines around a table are skipped and printed, but a record never is."""

import json

import pytest

from replog.tools.importer.source import InputError

HEADER = "date,ref,amount,balance\n"
ROWS = "2026-03-01,T1,600.50,\n2026-03-02,T2,700.25,\n"
BY_PAYEE = "payee,date,amount\nShop,2026-03-01,10.50\nCafe,2026-03-02,4.25\n"


@pytest.mark.parametrize("copies", [1, 100])
@pytest.mark.parametrize(
    ("above", "below"),
    [
        ("", "\n\nDownloaded on 12/03/2025 3:00 pm\n"),
        ("", "\nPrices are provided, as always, without warranty\nDisclaimer\n"),
        ("", "End of the statement,,,\n"),
        ('"Pending items are not listed."\n"Booked items"\n', ""),
        (",,,0.00\n", ",,,Call us if you find a mistake.\n,,,1300.75\n"),
        ("", "Transactions Total,,1300.75,\n"),
        ("", ',Summe,"1.300,75",EUR\n'),
        ("Opening balance,,5.00,\n", ""),
        (",,$,(EUR)\n", ""),
        ("2026-02-28,Anfangssaldo,5.00,\n", "2026-03-31,Endsaldo,1305.75,\n"),
        ("", "2026-03-31,Closing balance,,1305.75\n"),
        ("", "Generated on,03/26/2026,,\n"),
        ("", "Report created:,03/26/2026,14:42\nAs of,03/25/2026,,\n"),
        ("", ",Closing balance,1300.75,\n"),
        ("", 'Kontostand,31.03.2026,"1.300,75",EUR\n'),
    ],
)
def test_notes_balances_and_totals_are_skipped_and_printed(read, warnings_of, above, below, copies):
    content = HEADER + above + ROWS * copies + below
    for options in ({}, {"time": "date"}):
        stored = [*map(json.loads, read(content, **options))]
        assert [row["amount"] for row in stored] == ["600.50", "700.25"] * copies
    lines = (above + below).replace('"', "").split("\n")
    shown = [warning.partition("skipped: ")[2] for warning in warnings_of(content)]
    assert shown == [line.strip(",") for line in lines if line]


@pytest.mark.parametrize(
    "content",
    [
        HEADER + ROWS + ",T3,5.00,\n",
        HEADER + ",T0,5.00,\n" + ROWS,
        HEADER + ",unknown,,\n" + ROWS,
        HEADER + ROWS + "pending,T3,5.00,\n",
        BY_PAYEE + "Total,2026-03-03,14.75\n",
        BY_PAYEE + "Total Wine and More,,60.25\n",
        BY_PAYEE + "Ann Lee,,\n",
        BY_PAYEE + "Ann Lee,2026-03-03,\n",
        BY_PAYEE + "New Balance,2026-03-03,120.00\n",
        HEADER + ROWS + "2026-03-03,Balance transfer,5.00,\n",
        HEADER + "2026-03-01,Endsaldo,5,\n2026-03-02,T1,1,\n2026-03-02,Endsaldo,6,\n",
        "step,day\nCreated,2026-03-01\nPrinted,2026-03-02\nExported,2026-03-03\n",
        "booked,valued,sum\n2026-03-01,2026-03-01,5\n2026-03-02,,6\npending,2026-03-03,\n",
        HEADER + "2026-03-01,28.02.2026 A,5,\n2026-03-02,01.03.2026 B,6,\n2026-03-03,Total,7,\n",
        "id,paid,amount\n1,2026-03-01,5\n2,2026-03-01,6\n3,,11\n",
    ],
)
def test_record_without_a_date_or_with_the_name_total_is_kept(read, content):
    assert len(read(content)) == 3


@pytest.mark.parametrize(
    "content",
    [
        HEADER + ROWS + "2026-03-0",
        HEADER + ROWS + "\n2026-03-03,T3",
        HEADER + ROWS + "A note inside\n" + ROWS,
        BY_PAYEE + "Acme Corpo",
        BY_PAYEE.replace("\n", "\n\n") + "Acme Corpo",
        "id|note\n1|a\n2|two\nlines of text\n",
    ],
)
def test_damaged_row_stops_the_import(read, content):
    with pytest.raises(InputError, match=r"line [457]: .*cut off"):
        read(content)


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (HEADER + ROWS + ",,1300.75,\n", 4),
        (HEADER + ROWS + ",Total for March,1300.75,\n", 4),
        (HEADER + ROWS + ",New Balance,-120.00,\n", 4),
        (HEADER + "2026-02-28,Opening balance,5.00,\n" + ROWS, 2),
        (HEADER + ROWS + "2026-03-31,Saldo,1300.75,\n", 4),
        (HEADER + ROWS + "2026-03-31,Final balance,800.00,\n", 4),
        (HEADER + ROWS + "2026-03-31,Saldo finale,800.00,\n", 4),
        (HEADER + ROWS + "Period ending,2026-03-31,,\n", 4),
        (HEADER + ",TOTAL,-45.00,\n" + ROWS, 2),
        (HEADER + ROWS + ",,,\n,This is not a tax document,,\n", 5),
        (BY_PAYEE + "Total (2 items),,14.75\n", 4),
        (BY_PAYEE + "\nAnn Lee,,\n", 5),
        ("payee,amount\nShop,10\nCafe,4\nTotal,14\n", 4),
        ("task,due,hours\nCall,2026-03-01,1\nPay,2026-03-02,2\nCheck balance,,3\n", 4),
        ("id,field,value\n1,due,2026-03-01\n2,due,2026-03-02\n3,title,Fix the total\n", 4),
    ],
)
def test_possible_note_or_total_is_refused_until_a_format_is_given(read, content, line):
    with pytest.raises(InputError, match=rf"line {line}: .*totals.*--format csv"):
        read(content)
    assert len(read(content, format="csv")) == 3
