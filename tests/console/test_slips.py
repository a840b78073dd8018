"""With a token, no slip in the console multiplies an entry or delays replication."""

import pytest

from tests.console.page import Console
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.joined_cluster import JoinedCluster
from tests.support.tools import needs
from tests.support.waiting import wait_until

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


def record_requests(console, method):
    """Return the list to which the body of each later request with this method is added."""
    bodies = []
    console.page.on(
        "request",
        lambda request: request.method == method and bodies.append(request.post_data_json),
    )
    return bodies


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


def wait(console, condition, what):
    # Playwright calls event handlers only within a call of its own.
    wait_until(lambda: console.page.evaluate("true") and condition(), what)


@pytest.mark.parametrize("held_in", [None, "#message", "#topic", "#append .primary"])
def test_double_click_or_held_enter_key_sends_one_append(console, held_in):
    page = console.page
    appends = record_requests(console, "POST")
    page.fill("#message", "once")
    if held_in is None:
        page.dblclick("#append .primary", delay=60)
    else:
        page.focus(held_in)
        for _ in range(5):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
    console.submit("#message", "the end")
    wait(
        console, lambda: appends and appends[-1]["message"] == "the end", "the last append is sent"
    )
    assert [body["message"] for body in appends] == ["once", "the end"]


def test_appends_repeat_only_after_a_confirmation(console):
    page = console.page
    appends = record_requests(console, "POST")
    page.fill("#message", "user 17")
    page.select_option("#append-rate", "20")
    questions = answer_dialog(console, accept=False)
    page.click("#append .primary")
    assert (len(questions), page.inner_text("#append .primary"), appends) == (1, "Append", [])

    answer_dialog(console, accept=True)
    page.click("#append .primary")
    wait(console, lambda: len(appends) > 2, "the appends repeat")
    page.click("#append .primary")
    assert page.inner_text("#append .primary") == "Append"


def test_delay_starts_only_after_a_confirmation_and_ends_without_one(console):
    requests = record_requests(console, "PUT")
    slider = console.page.locator("input[type=range]:visible").first
    questions = answer_dialog(console, accept=False)
    slider.press("End")
    wait(console, lambda: slider.input_value() == "0", "the slider returns")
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
