"""Searches in generated exports of several locales give the answers of plain Python."""

import csv
import json
import operator
import random
from datetime import date, timedelta
from decimal import Decimal
from typing import NamedTuple

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster

OPERATORS = {"<": operator.lt, "<=": operator.le, "=": operator.eq, ">=": operator.ge}


class Locale(NamedTuple):
    delimiter: str
    date: str
    group_and_mark: str
    positive: str
    negative: str

    def amount(self, value):
        digits = f"{abs(value):,}".translate(str.maketrans(",.", self.group_and_mark))
        return (self.negative if value < 0 else self.positive).format(digits)


LOCALES = {
    "us": Locale(",", "%m/%d/%Y", ",.", "${}", "(${})"),
    "uk": Locale(",", "%d %b %Y", ",.", "£{}", "-£{}"),
    "de": Locale(";", "%d.%m.%Y", ".,", "{}", "{}-"),
    "fr": Locale(";", "%d/%m/%Y", "\u202f,", "{}\xa0€", "-{}\xa0€"),
    "ch": Locale("\t", "%d.%m.%Y", "'.", "CHF {}", "CHF -{}"),
    "jp": Locale(",", "%Y/%m/%d", ",.", "{}", "-{}"),
}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("locales"), secondaries=0) as cluster:
        yield cluster.start_all().master.url


@pytest.mark.parametrize("name", LOCALES)
def test_overlapping_exports_are_stored_once_and_found(url, tmp_path, name):
    rng = random.Random(name)
    locale = LOCALES[name]
    payments = [
        {
            "ref": f"T{number}",
            "day": date(2025, 11, 1) + timedelta(days=rng.randrange(120)),
            "amount": Decimal(rng.randint(-(10**9), 10**9) // 10 ** rng.randrange(8)).scaleb(-2),
        }
        for number in range(90)
    ]
    paths = [tmp_path / "first.csv", tmp_path / "second.csv"]
    for path, part in zip(paths, (payments[:60], payments[30:]), strict=True):
        rows = [(f"{p['day']:{locale.date}}", p["ref"], locale.amount(p["amount"])) for p in part]
        total = ("Total", "", locale.amount(sum(payment["amount"] for payment in part)))
        with path.open("w", encoding="utf-8-sig", newline="") as file:
            table = [("day", "ref", "amount"), *rows, total, (), ("Thank you for your trust",)]
            csv.writer(file, delimiter=locale.delimiter).writerows(table)
    options = "--only-new", "--time", "day", "--time-zone", "Asia/Tokyo", "--topic", name
    result = invoke("import", *paths, *options, "--state", tmp_path, "--url", url)
    assert result.exit_code == 0, result.output

    with Client(url) as client:
        for field, key in (("amount", "amount"), ("day", "day"), ("@timestamp", "day")):
            for symbol, compare in OPERATORS.items():
                bound = rng.choice(payments)[key]
                entries = client.read(topic=name, where=[f"{field}{symbol}{bound}"])
                found = [json.loads(entry.message)["ref"] for entry in entries]
                expected = [p["ref"] for p in payments if compare(p[key], bound)]
                assert found == expected, (field, symbol, bound)
