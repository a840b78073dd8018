"""No slip in the console multiplies an action, and an experiment needs a confirmation."""

import json

import pytest

from tests.console.page import Console
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call
from tests.support.joined_cluster import JoinedCluster
from tests.support.tools import needs

pytestmark = [pytest.mark.slow, needs("chromium")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with JoinedCluster(tmp_path_factory.mktemp("nodes")) as cluster:
        yield cluster


@pytest.fixture
def console(cluster, browser):
    """The Cluster view of an administrator. The browser declines a dialog that no test handles."""
    console = Console(browser, cluster.current_master().url, ignore_https_errors=True)
    console.submit("#token-input", cluster.admin["REPLOG_TOKEN"])
    console.page.wait_for_selector("#reader", state="visible")
    console.page.click("#cluster-link")
    console.wait_for_text("#health", "The cluster is healthy")
    yield console
    console.close(expected="401")


@pytest.fixture(scope="module")
def open_cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("open"), secondaries=1) as cluster:
        cluster.start_all()
        scenarios.wait_linked(cluster)
        yield cluster


@pytest.fixture
def open_console(open_cluster, browser):
    """The Cluster view of a node that needs no token."""
    console = Console(browser, open_cluster.url(MASTER))
    console.wait_for_text("#health", "The cluster is healthy")
    yield console
    console.close()


def answer_dialog(console, *, accept):
    """Answer the next dialog, and return the list to which its question is added."""
    questions = []

    def answer(dialog):
        questions.append(dialog.message)
        if accept:
            dialog.accept()
        else:
            dialog.dismiss()

    console.page.once("dialog", answer)
    return questions


@pytest.mark.parametrize("held_in", [None, "#message", "#topic", "#append .primary"])
@pytest.mark.parametrize("fixture", ["console", "open_console"])
def test_double_click_or_held_enter_key_sends_one_append(request, fixture, held_in):
    console = request.getfixturevalue(fixture)
    page = console.page
    appends = console.record_requests("POST")
    page.fill("#message", "once")
    if held_in is None:
        page.dblclick("#append .primary", delay=60)
    else:
        page.focus(held_in)
        for _ in range(5):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
    console.submit("#message", "the end")
    console.wait(lambda: appends and appends[-1]["message"] == "the end", "the last append is sent")
    assert [body["message"] for body in appends] == ["once", "the end"]


def test_held_shift_and_enter_adds_line_breaks(open_console):
    page = open_console.page
    page.fill("#message", "a")
    for key in ("Shift", "Enter", "Enter", "Enter"):
        page.keyboard.down(key)
    assert page.input_value("#message") == "a\n\n\n"


def click_twice(page, selector, *, between):
    """Double-click as slowly as a user may: `between` waits for the effect of the first click."""
    page.click(selector)
    between()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)


def test_double_click_on_stop_does_not_restart_the_appends(open_console):
    page = open_console.page
    page.select_option("#append-rate", "1")
    answer_dialog(open_console, accept=True)
    page.click("#append .primary")
    page.dblclick("#append .primary")
    assert page.inner_text("#append .primary") == "Append"


def test_double_click_requests_one_retry(open_cluster, open_console):
    page = open_console.page
    last = scenarios.append(open_cluster, "bounces", w=1)
    url = f"{open_cluster.url(MASTER)}/consumers/mailer"
    run = call("POST", url, body=json.dumps({"holder": "h1"})).json()
    progress = {"lease": run["lease"], "handled_id": last, "failed": {last: "OSError"}}
    assert call("PUT", url, body=json.dumps(progress)).is_success
    # The entry stays on the list, as it does if the retry fails at once.
    page.route("**/retry", lambda route: route.fulfill(json={}))
    retries = open_console.record_requests("POST")
    page.click("#consumers-link")
    click_twice(
        page,
        ".undelivered .retry",
        between=lambda: open_console.wait_for_text("#outcome", "no retry is pending"),
    )
    page.click("#close-outcome")
    assert len(retries) == 1


def test_double_click_does_not_cancel_the_download_that_it_starts(open_cluster, open_console):
    page = open_console.page
    scenarios.append(open_cluster, "to save", w=1)
    open_console.submit("#find", "save")
    open_console.wait_for_text("#status", "^1 found")
    held = []
    page.route("**/logs?*", held.append)
    click_twice(page, "#download", between=lambda: open_console.wait(lambda: held, "it starts"))
    assert "Cancel" in page.inner_text("#download")
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.parametrize("fixture", ["console", "open_console"])
def test_appends_repeat_only_after_a_confirmation(request, fixture):
    console = request.getfixturevalue(fixture)
    page = console.page
    appends = console.record_requests("POST")
    page.fill("#message", "user 17")
    page.select_option("#append-rate", "20")
    questions = answer_dialog(console, accept=False)
    page.click("#append .primary")
    assert (len(questions), page.inner_text("#append .primary"), appends) == (1, "Append", [])

    answer_dialog(console, accept=True)
    page.click("#append .primary")
    console.wait(lambda: len(appends) > 2, "the appends repeat")
    page.click("#append .primary")
    assert page.inner_text("#append .primary") == "Append"


@pytest.mark.parametrize("fixture", ["console", "open_console"])
def test_delay_starts_only_after_a_confirmation_and_ends_without_one(request, fixture):
    console = request.getfixturevalue(fixture)
    requests = console.record_requests("PUT")
    slider = console.page.locator("input[type=range]:visible").first
    questions = answer_dialog(console, accept=False)
    slider.press("End")
    console.wait(lambda: slider.input_value() == "0", "the slider returns")
    assert (len(questions), requests) == (1, [])

    answer_dialog(console, accept=True)
    slider.press("End")
    console.wait_for_text("#events", "is delayed by 30 s")
    with console.page.expect_response(
        lambda response: response.request.post_data == '{"seconds":0}'
    ):
        slider.press("Home")


def test_headline_says_that_a_fixed_master_without_its_quorum_rejects_appends(browser, tmp_path):
    with ProcessCluster(tmp_path, master_options=["--quorum", "majority"]) as cluster:
        cluster.start_all()
        scenarios.wait_linked(cluster)
        console = Console(browser, cluster.url(MASTER))
        console.wait_for_text("#health", "The cluster is healthy")
        cluster.kill(S1)
        console.wait_for_text("#health", "^[ABC] is ")
        cluster.kill(S2)
        console.wait_for_text("#health", "^Appends are rejected: [ABC] has no quorum")
        console.close()
