"""A table's amounts and dates are respelled, kept as text, or refused as ambiguous."""

import csv
import io
import json

import pytest

from replog.tools.importer.source import InputError


@pytest.fixture
def column(read):
    def column(cells, name="value", delimiter=",", **options):
        """Return the stored values, after checking that each cell's text is stored too."""
        csv.writer(text := io.StringIO(), delimiter=delimiter).writerows(
            [("row", name), *enumerate(cells)]
        )
        rows = [*map(json.loads, read(text.getvalue(), name="table.csv", **options))]
        assert [row.get("@original", row)[name] or "" for row in rows] == cells
        return [row[name] for row in rows]

    return column


@pytest.mark.parametrize(
    ("cell", "number"),
    [
        ("12,400.00", "12400.00"),
        ("1.200,50", "1200.50"),
        ("1,23,456.00", "123456.00"),
        ("CHF 1'200.50", "1200.50"),
        ("1\u202f200,50\xa0€", "1200.50"),
        ("-36,99", "-36.99"),
        ("36,99", "36.99"),
        ("-0,125 €", "-0.125"),
        ("($1,050.00)", "-1050.00"),
        ("- $50.00", "-50.00"),
        ("500.00-", "-500.00"),
        ("+120.00", "120.00"),
        ("\u22125", "-5"),
        ("$1,200", "1200"),
        ("$.50", "0.50"),
        ("R$ 1.200,50", "1200.50"),
        ("1.234.567", "1234567"),
        ("1 200", "1200"),
        ("(415)", "-415"),
        ("12.5%", "12.5"),
        ("-\uff13\uff16.\uff19\uff19", "-36.99"),
        ("00012,50", "12.50"),
        (",50", "0.50"),
        ("5.50 ZAR", "5.50"),
        (" 950.00 ", "950.00"),
        ("$ -", "0"),
        (" $-   ", "0"),
        ("-   €", "0"),
        ("CHF \u2013", "0"),
        ("R$ -", "0"),
    ],
)
def test_formatted_amount_among_numbers_becomes_a_plain_decimal(column, cell, number):
    assert column(["7", cell, "", "N/A"]) == ["7", number, None, "N/A"]


@pytest.mark.parametrize(
    ("name", "cells", "values"),
    [
        ("Amount", ["+500", "-20"], ["500", "-20"]),
        ("Amount", ["+5.5", "1.234"], ["5.5", "1.234"]),
        ("Net", ["+50.00", "+7", "-9.99"], ["50.00", "7", "-9.99"]),
        ("Net", ["+1,200.00", "+7"], ["1200.00", "7"]),
        ("Net", ["+36,99", "-1,50", "+7"], ["36.99", "-1.50", "7"]),
    ],
)
def test_amount_loses_its_plus_sign(column, name, cells, values):
    assert column(cells, name) == values


@pytest.mark.parametrize(
    "cells",
    [
        ["120.00", "-5.5", "1e-05", "1.234", "007"],
        ["+14155550100", "+4930123456"],
        ["+0100", "-0500"],
        ["1.10", "3.11", "22.04 LTS", "1.2.3"],
        ["(415)", "(212)"],
        ["1-", "3-"],
        ["612 345 678", "612345679", "+45 123 456"],
        ["+1.4155550100", "(555) 123-4567"],
        ["CAD100", "TL 123"],
        ["10.100.100.100", "192.168.10.200"],
        ["12.345.678", "23.456.789"],
        ["22,443,8080", "80"],
        ["5 kg", "12 kg"],
        ["paid 1,050.00 today", "$5", "see the invoice"],
        ["1.2.3000", "1.2.3001"],
        ["2026.1.2", "2026.10.3"],
        ["1.2.10", "2.11.12"],
        ["12DEC24", "10ABC2026"],
        ["12 Main 20", "3 boxes 12"],
        ["46105", "46106.5"],
        ["2026-03-24", "2026-03-24 14:42:00"],
    ],
)
def test_plain_numbers_and_codes_stay_as_written(column, cells):
    assert column(cells) == cells


@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("Sort Code", "20-11-12"),
        ("build", "1.2.2000"),
        ("Phone", "555 123"),
        ("Lot code", "24MAR2026"),
        ("Sales to date", "46105"),
        ("Date", "20260324"),
        ("Candidate", "46105"),
    ],
)
def test_code_that_looks_like_a_date_or_an_amount_stays_as_written(column, name, cell):
    assert column([cell], name) == [cell]


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["03/02/2026", "24/03/2026 14:42"], ["2026-02-03", "2026-03-24T14:42"]),
        (
            ["2/3/2026 12:05 AM", "3/24/2026 2:42:07 PM PDT"],
            ["2026-02-03T00:05", "2026-03-24T14:42:07 PDT"],
        ),
        (["03.02.2026", "2026-03-24", "00.00.0000"], ["2026-02-03", "2026-03-24", "00.00.0000"]),
        (["2/8/19", "2/20/19"], ["2019-02-08", "2019-02-20"]),
        (["Mar 4, 2026", "4-Mar-26", "2026/3/4", "2026.03.04"], ["2026-03-04"] * 4),
        (["4. März 2026", "4 mars 2026", "4 de marzo de 2026", "04-mrt-26"], ["2026-03-04"] * 4),
        (["1er févr. 2026", "1 Okt 2026 14:42"], ["2026-02-01", "2026-10-01T14:42"]),
        (["24MAR2026", "24MAR2026:14:42:07"], ["2026-03-24", "2026-03-24T14:42:07"]),
        (["24dec2025", "01feb2026"], ["2025-12-24", "2026-02-01"]),
        (["2026年3月24日", "2026년 3월 24일 14:42"], ["2026-03-24", "2026-03-24T14:42"]),
        (["24/03/2026", *["pending"] * 5], ["2026-03-24", *["pending"] * 5]),
    ],
)
def test_dates_become_iso(column, cells, values):
    assert column(cells) == values


@pytest.mark.parametrize(
    ("name", "cells", "values"),
    [
        ("value", ["24.3.22", "25.10.22", "11.11.22"], ["2022-03-24", "2022-10-25", "2022-11-11"]),
        ("Datum", ["24.3.22", "25.4.22"], ["2022-03-24", "2022-04-25"]),
    ],
)
def test_dates_without_leading_zeros_need_the_same_format_as_others(column, name, cells, values):
    with pytest.raises(InputError, match=r"--time-format '%d\.%m\.%y'"):
        column(cells, name)
    assert column(cells, name, time_format="%d.%m.%y") == values


@pytest.mark.parametrize("first", ["24 Jan 2026", "24 stycznia 2026"])
def test_column_is_refused_if_the_name_of_a_month_cannot_be_read(column, first):
    cells = ["2 marca 2026", first, first]
    with pytest.raises(InputError, match=r"'2 marca 2026' on line 2.*--text value"):
        column(cells)
    assert column(cells, text=("value",)) == cells


@pytest.mark.parametrize("name", ["Date", "Date posted", "OrderDate", "created_at"])
@pytest.mark.parametrize("cells", [["46105", "46106"], ["46105,5"], ["46105", *["2026-03-24"] * 3]])
def test_day_numbers_of_a_spreadsheet_are_refused_under_the_name_of_a_date(column, name, cells):
    with pytest.raises(InputError, match=rf"'{name}'.*line 2.*format the column as a date.*--text"):
        column(cells, name)
    assert column(cells, name, text=(name,)) == cells


@pytest.mark.parametrize(
    ("cells", "first"),
    [
        (["10-SET-01", "11-SET-02"], "2001-09-10"),
        (["10-set-01", "12-out-05", "10-gen-02"], "2001-09-10"),
        (["10-MAR-01", "10-DEC-01"], "2001-03-10"),
        (["10/GEN/2001"], "2001-01-10"),
    ],
)
def test_code_or_date_is_refused_unless_a_name_or_an_option_decides(column, cells, first):
    with pytest.raises(InputError, match=r"code.*--time-format '%d.%b.%[yY]'.*--text Item"):
        column(cells, "Item")
    assert column(cells, "Item", text=("Item",)) == cells
    assert column(cells, "Item", time_format="%d-%b-%y")[0] == first
    assert column(cells, "Item", time="Item")[0] == first
    for name in ("HIREDATE", "Posted on", "created_at", "Data"):
        assert column(cells, name)[0] == first
    for name in ("SKU", "Part no"):
        assert column(cells, name) == cells


@pytest.mark.parametrize(
    "others",
    [
        ["10-GEN-01", "10-MAG-01", "10-GIU-01", "10-OTT-01", "10-NOV-01"],
        ["11-SET-01 14:42"],
        ["2001-09-11"],
        ["11-Sep-01"],
        ["11 set 2001"],
    ],
)
def test_other_cells_show_that_a_possible_code_is_a_date(column, others):
    assert column(["10-SET-01", *others])[0] == "2001-09-10"


@pytest.mark.parametrize("cell", ["10 OCT 26", "10. Okt 26", "10 OUT 2026", "10-OKTOBER-26"])
def test_date_with_spaces_or_a_whole_month_is_no_code(column, cell):
    assert column([cell]) == ["2026-10-10"]


@pytest.mark.parametrize("name", ["Buchungstag", "Valuta", "Booked", "Posting", "Due", "TxnDt"])
def test_date_column_of_a_bank_statement_holds_no_codes(read, name):
    [message] = read(f"{name},Amount\n10-SEP-26,5.00\n")
    assert json.loads(message)[name] == "2026-09-10"


def test_possible_code_needs_another_name_if_the_format_is_taken(read):
    content = "Date,Other\n03/04/2026,11-SEP-26\n"
    with pytest.raises(InputError, match="put 'date' in its name"):
        read(content, time_format="%d/%m/%Y")
    assert read(content.replace("Other", "Other date"), time_format="%d/%m/%Y")


def test_codes_that_resemble_dates_get_no_warning(warnings_of):
    assert not warnings_of("sku,item\n10-SET-01,10-SET-01\n10-SET-02,11-BOX-02\n7,12-CUP-03\n")


@pytest.mark.parametrize("plain", [0, 3000])
@pytest.mark.parametrize(
    "cell",
    [
        "2026-01-27 ",
        " 2026-01-27",
        "2026-01-27\xa0",
        " 2026-01-27 14:00",
        " 2026-01-27T14:00:07.250+01:00 ",
    ],
)
def test_iso_date_loses_the_spaces_around_it(column, plain, cell):
    others = ["2026-01-26 09:00"] * plain
    assert column([*others, cell]) == [*others, cell.strip()]


@pytest.mark.parametrize(
    ("name", "cells", "options"),
    [
        ("value", ["2026-01-27 "], {"text": ("value",)}),
        ("version", ["2026-01-27 "], {}),
        ("value", ["2026-01-27 ", "call Ann", "no answer", "done"], {}),
        ("value", ["2026-01-27 call Ann "], {}),
    ],
)
def test_text_keeps_the_spaces_around_a_date(column, name, cells, options):
    assert column(cells, name, **options) == cells


def test_date_loses_the_full_name_of_the_weekday_before_it(column):
    cells = ["Wednesday, 28 January 2026", "Thurs 29/01/2026", "Montag, 26. Januar 2026"]
    assert column(cells) == ["2026-01-28", "2026-01-29", "2026-01-26"]


def test_iso_date_loses_the_weekday_before_it(column):
    cells = ["Tue 2026-01-27", "Tue 2026-01-27 14:00:01 CET", "2026-01-27 14:00:01 CET"]
    assert column(cells) == ["2026-01-27", "2026-01-27T14:00:01 CET", cells[-1]]


@pytest.mark.parametrize("plain", [0, 3000])
@pytest.mark.parametrize(
    ("cell", "iso"),
    [
        ("2026-01-27 Tue", "2026-01-27"),
        ("2026-01-27 (Tue)", "2026-01-27"),
        ("2026-01-27, Tuesday", "2026-01-27"),
        ("2026-01-31 SAT", "2026-01-31"),
        ("27.01.2026 Tues.", "2026-01-27"),
        ("2026-01-27 Tue 14:00", "2026-01-27T14:00"),
        ("2026-01-27 2 PM", "2026-01-27T14:00"),
        ("2026-01-27 2\u202fPM", "2026-01-27T14:00"),
        ("2026-01-27 2 PM +01:00", "2026-01-27T14:00 +01:00"),
        ("2026-01-27 2 PM Europe/Berlin", "2026-01-27T14:00 Europe/Berlin"),
        ("2026-01-27 12am", "2026-01-27T00:00"),
        ("2026-01-27 (Tue) 11 a.m. EST", "2026-01-27T11:00 EST"),
        ("Jan 27, 2026 at 2 PM", "2026-01-27T14:00"),
    ],
)
def test_date_before_a_weekday_or_an_hour_without_minutes_is_respelled(column, plain, cell, iso):
    others = ["2026-01-26 09:00"] * plain
    assert column([*others, cell]) == [*others, iso]


LONG_DATES = [
    "Dienstag, 27. Januar 2026",
    "Dienstag, den 27. Januar 2026",
    "DIENSTAG, 27. JANUAR 2026",
    "Di, 27.01.2026",
    "Di. 27.01.2026",
    "27.01.2026 (Di)",
    "mardi 27 janvier 2026",
    "mar. 27 janv. 2026",
    "mar. 27/01/2026",
    "Mar 27 01 2026",
    "martes, 27 de enero de 2026",
    "martedì 27 gennaio 2026",
    "terça-feira, 27 de janeiro de 2026",
    "dinsdag 27 januari 2026",
    "tirsdag den 27. januar 2026",
    "den 27 januari 2026",
    "tirsdag d. 27. januar 2026",
    "Martes, 27 De Enero De 2026",
    "2026年1月27日\uff08火\uff09",
    "Tue. Jan 27, 2026",
    "2026-01-27 (火)",
    "2026/01/27(火)",
    "2026年1月27日(火)",
    "2026年1月27日星期二",
    "2026년 1월 27일 화요일",
]


@pytest.mark.parametrize("cell", LONG_DATES)
def test_date_with_a_weekday_in_another_language_is_respelled(column, cell):
    assert column([cell]) == ["2026-01-27"]
    assert column([f"{cell} 14:00"]) == ["2026-01-27T14:00"]


@pytest.mark.parametrize(
    "weekdays",
    [
        "Mo Tu We Th Fr Sa Su",
        "Mo Di Mi Do Fr Sa So",
        "ma ti on to fr lø sø",
        "må ti on to fr lö sö",
        "ma di wo do vr za zo",
        "lu ma me gi ve sa do",
        "lun. mar. mer. jeu. ven. sam. dim.",
        "lunes martes miercoles jueves viernes sabado domingo",
        "segunda terça quarta quinta sexta sábado domingo",
    ],
)
def test_whole_week_is_respelled(column, weekdays):
    days = range(19, 26)
    cells = [f"{name} {day}.01.2026" for name, day in zip(weekdays.split(), days, strict=True)]
    assert column(cells) == [f"2026-01-{day}" for day in days]


@pytest.mark.parametrize(
    "cell",
    [
        "Dienstag, 27. Januar 2026 um 14:00",
        "mardi 27 janvier 2026 à 14:00",
        "tirsdag den 27. januar 2026 kl. 14.00",
    ],
)
def test_word_between_a_long_date_and_its_clock_is_skipped(column, cell):
    assert column([cell]) == ["2026-01-27T14:00"]


@pytest.mark.parametrize(
    "period",
    [
        "01.01.2026 - 15.01.2026",
        "01.01.2026 15.01.2026",
        "01.01.2026 to 15.01.2026",
        "01.01.2026 do 15.01.26",
        "01.01.2026 à 15.01.2026",
        "13.01.2026 to 15.01",
        "13.01.2026 do 14:00",
        "13.01.2026 kl. 09:00-10:00",
    ],
)
def test_end_of_a_period_is_not_taken_for_a_clock(column, period):
    assert column([period], "Zeitraum") == [period]
    assert column(["27.01.2026"] * 20 + [period], "Date") == ["2026-01-27"] * 20 + [period]


@pytest.mark.parametrize("date", ["27.01.2026", "27.01.2026 -", "2026.01.27 -", "27.01.26 -"])
def test_clock_with_dots_is_not_taken_for_a_date(column, date):
    assert column([f"{date} 15.01.20"], "Date", time_format="%d.%m.%y") == ["2026-01-27T15:01:20"]


def test_period_with_short_years_needs_an_option_because_its_end_may_be_a_clock(column):
    cells = ["13.01.26 - 15.01.26"]
    with pytest.raises(InputError, match=r"--time-format.*--text Zeitraum"):
        column(cells, "Zeitraum")
    assert column(cells, "Zeitraum", text=("Zeitraum",)) == cells
    assert column(cells, "Date", time_format="%d.%m.%y") == ["2026-01-13T15:01:26"]


@pytest.mark.parametrize("date", ["13.01.2026", "2026-01-13"])
def test_span_of_hours_is_not_taken_for_an_offset(column, date):
    cells = [f"{date} 14:00-15:00", f"{date} 09:00-10:00"]
    with pytest.raises(InputError, match=r"14:00-15:00.*offset from UTC.*--text Termin"):
        column(cells, "Termin")
    with pytest.raises(InputError, match="offset from UTC"):
        column(cells, "Termin", time="Termin")
    assert column(cells, "Termin", text=("Termin",)) == cells
    assert column([f"{date} 14:00-05:00"], "Termin")[0].endswith("14:00-05:00")


def test_column_is_not_respelled_in_part_because_some_words_are_weekdays(column):
    cells = ["Sam 27.01.2026", "Sam 28.01.2026", "Ann 28.01.2026", "Bob 29.01.2026"]
    with pytest.raises(InputError, match=r"'Ann 28\.01\.2026'.*--text signed"):
        column(cells, "signed")


@pytest.mark.parametrize("remark", ["Pending 02/10/2026", "02/10/2026 (estimated)"])
def test_rare_remark_beside_a_date_stays_as_written(column, remark):
    assert column(["01/27/2026"] * 20 + [remark], "Date") == ["2026-01-27"] * 20 + [remark]


@pytest.mark.parametrize(
    ("cell", "iso"),
    [
        ("Mar 24, 2026", "2026-03-24"),
        ("mar. 24, 2026 14:42:35", "2026-03-24T14:42:35"),
        ("Mar 24 14:42:35 2026", "2026-03-24T14:42:35"),
        ("Tue Mar 24 14:42:35 2026", "2026-03-24T14:42:35"),
        ("mar 24 mar 2026", "2026-03-24"),
    ],
)
def test_march_is_not_taken_for_a_tuesday(column, cell, iso):
    assert column([cell]) == [iso]


@pytest.mark.parametrize(
    ("name", "cell"),
    [
        ("Data", "wtorek, 27 stycznia 2026"),
        ("Päivä", "tiistai 27. tammikuuta 2026"),
        ("Date", "27 Ocak 2026 Salı"),
        ("Data", "wt., 27.01.2026"),
        ("Date", "2026-01-27 wtorek"),
        ("Datum", "ca. 27.01.2026"),
    ],
)
def test_date_beside_an_unknown_word_is_refused_unless_it_is_to_stay_text(column, name, cell):
    with pytest.raises(InputError, match=r"cannot be read as a date.*--text"):
        column([cell], name)
    assert column([cell], name, text=(name,)) == [cell]


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("order", ["SO 2026-01-27", "DO 27.01.2026"]),
        ("status", ["Due 27 January 2026", "paid 27.01.2026"]),
        ("event", ["Sprint 12 Review 2026"]),
        ("product", ["iphone 15 pro 2023", "top 10 deals 2026"]),
        ("note", ["wtorek, 27 stycznia 2026"]),
        ("signed", ["Sam 27.01.2026", "Ann 28.01.2026", "Bob 29.01.2026"]),
        ("Date", ["2026-01-27 UTC", "2026-01-27 14:00 CET", "2026-01-27 Europe/Berlin"]),
    ],
)
def test_word_beside_a_date_that_is_no_weekday_stays(column, name, cells):
    assert column(cells, name) == cells


def test_column_takes_the_order_of_day_and_month_from_another_one(read):
    [message] = read("booked,valued\n24/03/2026,01/04/2026\n")
    assert json.loads(message)["valued"] == "2026-04-01"


@pytest.mark.parametrize(
    ("cells", "delimiter", "remedy", "options", "last"),
    [
        (["950", "12,400"], ",", "--decimal", {"decimal": "."}, "12400"),
        (["950", "12,400"], ",", "--decimal", {"decimal": ","}, "12.400"),
        (["950", "12.400"], ";", "--decimal", {"decimal": ","}, "12400"),
        (["950", "12.400"], ";", "--decimal", {"decimal": "."}, "12.400"),
        (["3,4", "1,5"], ",", "--decimal", {"decimal": ","}, "1.5"),
        (["$5.50", "1.200 €"], ",", "--decimal", {}, None),
        (["5.50", "-5,50"], ",", "two decimal marks", {}, None),
        (["950.00", "500.00 CR"], ",", "'500.00 CR' on line 3", {}, None),
        (["950.00", "1 200 Ksh"], ",", "'1 200 Ksh' on line 3", {}, None),
        (["1,200.00", "12,34.5"], ",", "'12,34.5' on line 3", {}, None),
        (["$1,200", "$12k"], ",", "line 3", {}, None),
        (["1,200.00", "5.00", "$5 to $10"], ",", "line 4", {}, None),
        (["5,50", "100,-"], ";", "line 3", {}, None),
        (["3/4/2026"], ",", "--time-format '%m/%d/%Y'", {"time_format": "%m/%d/%Y"}, "2026-03-04"),
        (["24.03.22"], ",", "--time-format '%d.%m.%y'", {"time_format": "%d.%m.%y"}, "2022-03-24"),
        (["13/4/2026", "4/13/2026"], ",", "other order", {}, None),
    ],
)
def test_ambiguous_column_is_refused_with_remedies_that_work(
    column, *, cells, delimiter, remedy, options, last
):
    with pytest.raises(InputError, match=f"the column 'value'.*{remedy}.*--text value"):
        column(cells, delimiter=delimiter)
    assert column(cells, delimiter=delimiter, text=("value",)) == cells
    if options:
        assert column(cells, delimiter=delimiter, **options)[-1] == last


def test_unreadable_cell_among_plain_numbers_is_refused_if_they_are_named_amounts(column):
    cells = ["5.50", "7.00", "about 36.99"]
    with pytest.raises(InputError, match=r"'about 36\.99' on line 4"):
        column(cells, "Amount")
    assert column(cells) == cells


@pytest.mark.parametrize(
    ("cell", "number"),
    [("1 200 000", "1200000"), ("12.400.000", "12400000"), ("CHF1200", "1200"), ("TL 123", "123")],
)
def test_amount_that_looks_like_a_code_is_respelled_if_it_is_named_an_amount(column, cell, number):
    assert column([cell], "Amount") == [number]
    assert column([cell]) == [cell]


def test_amounts_in_an_unknown_currency_are_refused_if_they_are_named_amounts(column):
    cells = ["12.50 PHP", "100.00 PHP"]
    with pytest.raises(InputError, match=r"'12\.50 PHP' on line 2"):
        column(cells, "Amount")
    assert column(cells) == cells


def test_dash_of_the_accounting_format_is_zero_but_a_bare_dash_is_not(column):
    assert column([" $1,200.00 ", *[" $ -   "] * 9, "-"]) == ["1200.00", *["0"] * 9, "-"]
    assert column([" 1,200.00 ", " -   ", " - "]) == ["1200.00", "0", " - "]
    assert column(["$ -", "$ -"]) == ["0", "0"]
    for cells in (["open", "closed", "$ -", " -   "], ["5", "7", "-%"]):
        assert column(cells) == cells


def test_last_cell_of_a_long_file_decides_the_decimal_mark(column):
    assert column(["12,400"] * 40_000 + ["1.000,5"])[0] == "12.400"


def test_column_named_original_keeps_its_cells(read):
    [message] = read("@original,sum\nx,$5\n")
    assert json.loads(message) == {"@original": "x", "sum": "5", "@original_1": {"sum": "$5"}}


def test_respelled_columns_get_no_warning(warnings_of):
    assert not warnings_of('day,sum\n24/03/2026,"12,400.00"\n')
