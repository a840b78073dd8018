"""`replog outbox --poll-interval`."""

import signal
import time
from functools import partial
from types import SimpleNamespace

import pytest

from replog.tools.outbox.limits import BatchLimits
from replog.tools.outbox.monitor import RelayMonitor
from tests.support.waiting import DEADLINE_S, scaled, wait_until

pytestmark = pytest.mark.xdist_group("outbox")


@pytest.fixture
def replace_pauses(monkeypatch):
    """Run an action in place of each pause of the relay, and end it at the next pause.

    The function returns a list that receives the lengths of the pauses.
    """

    def replace(*actions):
        pauses = []

        def sleep(seconds):
            pauses.append(seconds)
            if len(pauses) > len(actions):
                raise SystemExit(0)
            actions[len(pauses) - 1]()

        clock = SimpleNamespace(sleep=sleep, monotonic=lambda: time.monotonic() + sum(pauses))
        monkeypatch.setattr("replog.tools.outbox.relay.time", clock)
        return pauses

    return replace


@pytest.mark.parametrize(
    ("options", "seconds"),
    [([], 0.1), (["--poll-interval", "10ms"], 0.01), (["--poll-interval", "30s"], 30)],
)
def test_relay_pauses_only_when_the_table_is_empty(
    outbox, replace_pauses, monkeypatch, options, seconds
):
    limits = BatchLimits(rows_max=1, body_bytes_max=5000, message_bytes_max=500)
    monkeypatch.setattr("replog.tools.outbox.relay.fetch_limits", lambda client: limits)
    outbox.insert("a", "b")
    pauses = replace_pauses(lambda: outbox.insert("c", "d"))
    ended = outbox.run(*options)
    assert pauses == [seconds, seconds]
    assert outbox.stored() == ["a", "b", "c", "d"]
    assert len(ended.stderr.splitlines()) == 1, "the relay reports only its start"


def test_long_interval_does_not_delay_the_retry_after_an_error(sqlite_outbox, replace_pauses):
    outbox = sqlite_outbox
    outbox.execute(
        "CREATE TRIGGER block BEFORE DELETE ON {table} BEGIN SELECT RAISE(ABORT, 'no'); END"
    )
    outbox.insert("a")
    pauses = replace_pauses(lambda: outbox.execute("DROP TRIGGER block"))
    outbox.run("--poll-interval", "30s")
    assert pauses == [0.1, 30]
    assert outbox.count() == 0


def test_long_pause_is_not_reported_as_a_stall(sqlite_outbox, replace_pauses, monkeypatch):
    clock = SimpleNamespace(now=0.0, readings=0)

    def read_clock():
        clock.readings += 1
        return clock.now

    def let_time_pass():
        clock.now = 30.0
        clock.readings = 0
        wait_until(lambda: clock.readings > 2, "the monitor has looked for a stall")

    monkeypatch.setattr("replog.tools.outbox.monitor.STALL_S", 0.1)
    monkeypatch.setattr(
        "replog.tools.outbox.monitor.RelayMonitor", partial(RelayMonitor, clock=read_clock)
    )
    pauses = replace_pauses(let_time_pass)
    ended = sqlite_outbox.run("--poll-interval", "30s")
    assert pauses == [30, 30]
    assert "has not responded" not in ended.stderr


def test_long_pause_outlasts_the_idle_timeout_of_mysql(mysql_outbox, replace_pauses, monkeypatch):
    outbox = mysql_outbox
    outbox.use_new_role()
    monkeypatch.setattr("replog.tools.outbox.mysql.SILENCE_S_MAX", round(scaled(3)))
    sessions = f"SELECT id FROM information_schema.processlist WHERE user = '{outbox.name}'"

    def insert_after_the_timeout():
        wait_until(lambda: not outbox.execute(sessions), "the relay's connection has ended")
        outbox.insert("a")

    pauses = replace_pauses(insert_after_the_timeout)
    ended = outbox.run("--poll-interval", "30s")
    assert pauses == [30, 30], ended.stderr
    assert outbox.stored() == ["a"]


def test_long_interval_delays_neither_a_stop_nor_until_empty(sqlite_outbox, replace_pauses):
    outbox = sqlite_outbox
    outbox.insert("a")
    with outbox.relay("--poll-interval", "2m") as relay:
        outbox.wait_until_empty()
        relay.send_signal(signal.SIGTERM)
        assert relay.wait(DEADLINE_S) == 0
    outbox.insert("b")
    pauses = replace_pauses()
    assert outbox.run("--poll-interval", "2m", "--until-empty").exit_code == 0
    assert (pauses, outbox.stored()) == ([], ["a", "b"])


@pytest.mark.parametrize("value", ["0", "0ms", "-1", "nan", "fast", "", "500", "1h"])
def test_invalid_interval_is_refused_before_any_row_moves(sqlite_outbox, value):
    sqlite_outbox.insert("a")
    ended = sqlite_outbox.run("--until-empty", "--poll-interval", value)
    assert (ended.exit_code, sqlite_outbox.count()) == (2, 1)
    assert "--poll-interval" in ended.stderr
