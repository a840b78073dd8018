"""The modules behind the console's chart, in Node.js, so that they need no browser. NETWORK."""

import json
import os
import shutil
import subprocess
from collections import Counter
from datetime import UTC, datetime, timedelta
from itertools import pairwise, product
from random import Random
from zoneinfo import ZoneInfo

import pytest

from replog.storage.search.field_conditions import FieldCondition, Operator
from replog.storage.search.zones import AMBIGUOUS_ABBREVIATIONS, OFFSETS_S
from tests.node.json_documents import random_message
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.conditions import KEYWORDS, fields_of
from tests.support.launching import ROOT
from tests.support.old_log import OldLog
from tests.support.stored_times import STORED_TIMES
from tests.support.tools import needs

pytestmark = needs("node")

COUNT_BARS = """
const {Histogram} = await import('./histogram.js')
const {Scan} = await import('./scan.js')
const fetchAbsolute = fetch
globalThis.fetch = (path, options) => fetchAbsolute(`${input.url}/${path}`, options)
return Promise.all(input.queries.map(async query => {
  const filters = new URLSearchParams(query)
  const scan = new Scan(filters, 10)
  const histogram = new Histogram(filters, scan, 40)
  histogram.add(await scan.step(), scan.nextId)
  await histogram.load()
  const atFirst = histogram.bars()
  await histogram.countRest(undefined, () => {})
  histogram.add(await scan.step(), scan.nextId) // The table shows older entries.
  return [atFirst, histogram.bars()]
}))
"""


@pytest.fixture
def run_script(tmp_path):
    """Return a function that runs the body of a JavaScript function beside the modules."""
    modules = shutil.copytree(ROOT / "src/replog/http/console", tmp_path / "modules")
    (modules / "package.json").write_text('{"type": "module"}')

    def run(body, argument, zone="UTC"):
        (modules / "main.js").write_text(f"""
            for (const [name, item] of [['localStorage', 'local'], ['sessionStorage', null]])
              Object.defineProperty(globalThis, name, {{value: {{getItem: () => item}}}})
            const main = async input => {{{body}}}
            console.log(JSON.stringify(await main({json.dumps(argument)})))
        """)
        command = ["node", modules / "main.js"]
        return json.loads(subprocess.check_output(command, env=os.environ | {"TZ": zone}))

    return run


def to_datetime(unix_ms):
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=unix_ms)


def test_bars_count_each_day_exactly_and_mark_what_is_trimmed_or_unsearched(tmp_path, run_script):
    end = datetime(2025, 3, 29, tzinfo=UTC)
    log = OldLog(entries=400, segments=4, first_id=101, age=timedelta(days=27), end=end)
    period = "since=2025-03-01T00:00:00Z&until=2025-04-01T00:00:00Z"
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        log.write(cluster.master.data)
        argument = {
            "url": cluster.start_all().url(MASTER),
            "queries": [period, f"{period}&by=shop"],
        }
        (unfiltered, _), (partial, filtered) = run_script(COUNT_BARS, argument)
    retained = [*log][100:]
    for bars, entries in (
        (unfiltered, retained),
        (filtered, [e for e in retained if e.by == "shop"]),
    ):
        counts = Counter({f"{to_datetime(bar['start']):%F}": bar["count"] for bar in bars})
        assert counts == Counter(entry.time[:10] for entry in entries)
        assert [bar["gap"] for bar in bars] == ["trimmed"] * 8 + [""] * 23
    assert {bar["gap"] for bar in partial} == {"trimmed", "unsearched", ""}
    assert all(bar in filtered for bar in partial if bar["gap"] != "unsearched")


@pytest.mark.parametrize(
    ("zone", "since", "until", "hours"),
    [
        ("Europe/Berlin", "2025-03-30", "2025-03-31", [1] * 23),
        ("Europe/Berlin", "2025-10-26", "2025-10-27", [7, 6, 6, 6]),
        ("Europe/Berlin", "2025-10-13", "2025-10-27", [168, 169]),
        ("America/Santiago", "2025-09-06", "2025-09-09", [24, 23, 24]),  # It skips midnight.
        ("Asia/Kathmandu", "2025-01-01", "2025-01-02", [1] * 24),
        ("America/New_York", "2024-02-01", "2024-04-01", [29 * 24, 31 * 24 - 1]),
    ],
)
def test_intervals_follow_the_local_calendar(run_script, zone, since, until, hours):
    start, end = (
        datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone)).timestamp() * 1000
        for day in (since, until)
    )
    script = "return (await import('./intervals.js')).dividePeriod(...input).edges"
    edges = run_script(script, [start, end, len(hours) + 1], zone)
    assert edges[0] == start
    assert [(later - earlier) / 3_600_000 for earlier, later in pairwise(edges)] == hours


def test_axis_shows_the_year_unless_it_is_the_current_one(run_script):
    axes = {
        "2030-03-01 2030-03-03": ["1 Mar", "2 Mar", "3 Mar"],
        "2019-03-01 2019-03-03": ["1 Mar\n2019", "2 Mar", "3 Mar"],
        "2029-12-31 2030-01-02": ["31 Dec\n2029", "1 Jan\n2030", "2 Jan"],
        "2019-12-01 2020-02-01": ["Dec\n2019", "2020", "Feb"],
        "2019-03-01T09:00Z 2019-03-01T11:00Z": ["09:00\n1 Mar 2019", "10:00", "11:00"],
    }
    script = """
        const {dividePeriod, formatEdges} = await import('./intervals.js')
        Date.now = () => Date.parse('2030-06-01')
        const periods = input.map(text => dividePeriod(...text.split(' ').map(Date.parse), 3))
        return periods.map(({edges, step}) => formatEdges(edges, step))
    """
    assert run_script(script, [*axes]) == [*axes.values()]


def test_chart_finds_the_values_that_decoding_finds_at_a_path(run_script):
    random = Random(0)
    messages = [random_message(random) for _ in range(300)]
    messages += [r'{"x":["\\","]\"",{}],"a":1769904000999999999,"\u0061":[{},"b"]}', '{"a":1']
    cases = [
        (message, path)
        for message in messages
        for path in dict(fields_of(message), a=None)
        if not any(map(str.isdecimal, path.split(".")))
    ]
    script = """
        const {valuesAt} = await import('./json.js')
        return input.map(([message, path]) => [...valuesAt(message, path)])
    """
    by_index, *results = run_script(script, [('{"a":[{"b":1},{"b":2}]}', "a.1.b"), *cases])
    assert by_index == ["2"]
    for (message, path), found in zip(cases, results, strict=True):
        values = [value for other, value in fields_of(message) if other == path]
        assert found == [KEYWORDS.get(one, one) for one in values if not isinstance(one, tuple)]


def test_count_takes_over_an_earlier_one_unless_the_log_was_trimmed(run_script):
    script = """
        const {Histogram} = await import('./histogram.js')
        const {Scan} = await import('./scan.js')
        const filters = new URLSearchParams('time=at')
        const count = (firstId, lastId, length, earlier) => {
          const scan = Object.assign(new Scan(filters), {firstId, lastId})
          const histogram = new Histogram(filters, scan, 40, earlier)
          for (let id = lastId; id > lastId - length; id--)
            histogram.add([{id, message: id % 2 ? '{"at":"2026-02"}' : ''}], id - 1)
          return histogram
        }
        return input.map(range => count(...range, 10, count(1, 100, 80)).total)
    """
    assert run_script(script, [[1, 100], [1, 105], [1, 200], [50, 100]]) == [80, 85, 10, 10]


def test_chart_reads_the_same_time_in_a_field_as_the_node(run_script):
    days = ["2024-02-29", "2025-02-29", "1970-01-01", "20240229", "2024-02", "2024/02/01"]
    clocks = ["", "T00", " 9:30", " 15:04", "t23:59:60", "T24:00:00", "T150405,9999999", "T25:00"]
    zones = ["", "Z", " UTC", "+01", "-0330", " +0100 CET", "+01:00[Europe/Paris]", " CET"]
    values = ["".join(parts) for parts in product(days, clocks, zones)]
    values += ["14201253009999999999"[:length] for length in range(21)]
    values += ["1420125300.25", "1.4201253e9", "-1420125300", "0000000001", "true", *STORED_TIMES]
    values += [f"2024-02-29 10:00 {name} up" for name in (*OFFSETS_S, *AMBIGUOUS_ABBREVIATIONS)]
    script = """
        const {timeInField} = await import('./instants.js')
        return input.map(at => timeInField(JSON.stringify({event: {at}}), 'event.at'))
    """

    def is_at_least(value, unix_ms):
        bound = to_datetime(unix_ms).isoformat()
        return FieldCondition("at", bound, operator=Operator.AT_LEAST).test(value)

    for value, unix_ms in zip(values, run_script(script, values), strict=True):
        if unix_ms is None:
            assert not is_at_least(value, -(10**12)), value
        else:
            assert is_at_least(value, unix_ms), value
            assert not is_at_least(value, unix_ms + 1), value
