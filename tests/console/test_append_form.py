"""The append form sends what it shows, and its response and its commands stay true."""

import shlex
import subprocess
import sys

import pytest

from tests.console.page import Console
from tests.support import scenarios
from tests.support.cluster import MASTER, S2, ProcessCluster, call, clean_environment
from tests.support.tools import needs

pytestmark = [pytest.mark.slow, needs("chromium")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.start_all()
        scenarios.wait_linked(cluster)
        yield cluster


@pytest.fixture
def console(cluster, browser):
    """The Cluster view, with w=3 chosen. The test may advance the page's clock, and delay S2."""
    console = Console(browser, cluster.url(MASTER))
    console.page.clock.install()
    console.page.reload()
    console.wait_for_text("#health", "The cluster is healthy")
    console.page.locator("#concern label").last.click()
    yield console
    scenarios.set_delay(cluster, S2, 0)
    console.close(expected="status of 422")


def start_repeating(console):
    console.page.select_option("#append-rate", "20")
    console.page.once("dialog", lambda dialog: dialog.accept())
    console.page.click("#append .primary")


def test_repeated_appends_follow_the_form(console):
    appends = console.record_requests("POST")
    console.page.fill("#topic", "orders")
    console.page.fill("#timeout", "30")
    start_repeating(console)
    console.wait(lambda: appends, "an append is sent")
    assert appends[0] == {"message": "order 18 paid", "w": 3, "timeout": 30, "topic": "orders"}
    console.page.locator("#concern label").first.click()
    console.wait(lambda: appends[-1]["w"] == 1, "the appends use the new write concern")


def test_repeated_appends_end_when_the_view_is_left(console):
    appends = console.record_requests("POST")
    start_repeating(console)
    console.wait(lambda: appends, "an append is sent")
    console.page.click("#entries-link")
    console.wait_for_text("#status", "This node has")
    count = len(appends)
    console.page.clock.run_for(1000)
    console.page.click("#cluster-link")
    console.page.wait_for_selector("#append", state="visible")
    assert (console.page.inner_text("#append .primary"), len(appends)) == ("Append", count)
    console.wait_for_text("#response", rf"have ended\s+{count} met the write concern")


def test_repeated_appends_say_that_they_wait_for_their_write_concern(cluster, console):
    scenarios.set_delay(cluster, S2, 60)
    start_repeating(console)
    console.wait_for_text("#response", "0 met the write concern, 0 timed out, 3 waiting")
    console.page.fill("#message", "")
    console.page.click("#append .primary")
    scenarios.set_delay(cluster, S2, 0)
    console.wait_for_text("#response", r"have ended\s+3 met the write concern, 0 timed out, 0 wait")


@pytest.mark.parametrize(
    ("field", "text", "problem"), [("#key", "one", "^422"), ("#timeout", "x", "must be a number")]
)
def test_repeated_appends_end_at_a_problem_and_show_it(console, field, text, problem):
    console.page.fill(field, text)
    start_repeating(console)
    console.wait_for_text("#response", problem)
    assert console.page.inner_text("#append .primary") == "Append"


@pytest.mark.parametrize("later_ms", [0, 120_000])
def test_response_says_when_the_write_concern_is_met_after_the_timeout(cluster, console, later_ms):
    scenarios.set_delay(cluster, S2, 60)
    console.page.fill("#timeout", "0.1")
    console.submit("#message", "late")
    console.wait_for_text("#response", "the write concern is not met yet")
    with console.page.expect_response("**/acks"):
        console.page.clock.fast_forward(later_ms)
    scenarios.set_delay(cluster, S2, 0)
    console.wait_for_text("#response h2", r"^Stored as entry \d+, and the write concern is met now")


def test_append_that_fails_while_its_copies_are_fetched_shows_the_warning(cluster, console):
    page = console.page
    appends, lookups = [], []
    page.route("**/logs", appends.append)
    page.route("**/acks", lookups.append)
    console.submit("#message", "cut off")
    console.wait(lambda: appends, "the append is sent")
    scenarios.append(cluster, "cut off", w="all")
    console.wait(lambda: lookups, "the page has found the entry")
    with page.expect_event("requestfailed"):
        appends[0].abort("connectionreset")
    lookups[0].abort("connectionreset")
    console.wait_for_text("#response", "the entry may have been stored")


@pytest.mark.parametrize("message", ["-5 degrees", "--help", "-", "--"])
def test_offered_command_appends_a_message_that_starts_with_a_dash(cluster, console, message):
    console.page.fill("#message", message)
    console.page.fill("#topic", "-t")
    console.page.click(".tab >> text=replog")
    function = f'replog() {{ {shlex.quote(sys.executable)} -m replog "$@"; }}'
    script = f"{function}; {console.page.inner_text('#code')}"
    entry_id = subprocess.check_output(
        ["sh", "-c", script], stdin=subprocess.DEVNULL, env=clean_environment()
    )
    entry = call("GET", f"{cluster.url(MASTER)}/logs/{int(entry_id)}?with=all").json()
    assert (entry["message"], entry["topic"]) == (message, "-t")
