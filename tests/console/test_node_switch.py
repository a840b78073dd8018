"""When its node fails, the console says so, and moves to another node with the user's work."""

import json
import signal
from urllib.parse import quote

import pytest

from tests.console.page import Console
from tests.support import scenarios
from tests.support.cluster import MASTER, S2, ProcessCluster, call
from tests.support.joined_cluster import JoinedCluster
from tests.support.tools import needs

pytestmark = [pytest.mark.slow, needs("chromium")]

DRAFT = {"#message": "50% & more\n#1 in Łódź", "#topic": "a+b", "#timeout": "90", "#key": "k=1"}
WARNING = "the entry may have been stored"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.start_all()
        scenarios.wait_linked(cluster)
        yield cluster


@pytest.fixture
def console(cluster, browser):
    """The page of S2, which the test kills or stops."""
    console = Console(browser, cluster.url(S2))
    console.wait_for_text("#health", "The cluster is healthy")
    yield console
    if cluster.node[S2].is_running:
        cluster.kill(S2)
    cluster.start(S2)
    scenarios.wait_linked(cluster)
    console.close()


def wait_for_switch(cluster, console):
    console.wait(lambda: not console.page.url.startswith(cluster.url(S2)), "the page switches")
    console.wait_for_text("#health", "^[ABC] is (down|unreachable). w=3")


def fill_draft(page):
    for field, text in DRAFT.items():
        page.fill(field, text)
    page.locator("#concern label").last.click()


def assert_has_draft(page):
    assert {field: page.input_value(field) for field in DRAFT} == DRAFT
    assert page.input_value("#concern :checked") == "3"


@pytest.mark.parametrize("focused", ["#message", "input[type=range]:visible"])
def test_page_switches_with_its_draft_whatever_has_the_focus(cluster, console, focused):
    page = console.page
    fill_draft(page)
    page.locator(focused).first.focus()
    cluster.kill(S2)
    wait_for_switch(cluster, console)
    assert_has_draft(page)
    assert page.is_hidden("#response")
    assert page.url.endswith("/console"), "the address does not keep the draft"


def test_page_switches_with_the_failure_of_its_download(cluster, console):
    page = console.page
    page.click("#entries-link")
    page.wait_for_selector("#chart[aria-busy=false]")
    page.route("**/logs?*", lambda route: None, times=1)
    page.click("#download")
    console.wait_for_text("#download-status", "^Downloading")
    cluster.kill(S2)
    wait_for_switch(cluster, console)
    console.wait_for_text("#download-status:visible", "^The download failed, and no file was saved")


def test_page_switches_with_its_search_and_the_warning_of_an_unanswered_append(cluster, console):
    page = console.page
    scenarios.append(cluster, "refund", w="all")
    page.route("**/logs", lambda route: route.abort("connectionreset"))
    fill_draft(page)
    page.click("#append .primary")
    console.wait_for_text("#response", WARNING)
    console.submit("#find", "refund")
    console.wait_for_text("#status", "^1 found")
    address = page.url.partition("#")[2]
    page.fill("#find", "refund unfinis")
    cluster.kill(S2)
    wait_for_switch(cluster, console)
    console.wait_for_text("#status", "^1 found")
    assert (page.url.partition("#")[2], page.input_value("#find")) == (address, "refund unfinis")
    page.click("#cluster-link")
    page.wait_for_selector("#append", state="visible")
    assert WARNING in page.inner_text("#response")
    assert_has_draft(page)


def test_page_of_a_hanging_node_says_so_before_its_first_request_times_out(cluster, console):
    page = console.page
    page.evaluate(
        "health => { window.headlines = []; new MutationObserver(() => headlines.push("
        "health.textContent)).observe(health, { childList: true }) }",
        page.query_selector("#health"),
    )
    page.route("**/livez", lambda route: route.abort("connectionrefused"))
    cluster.node[S2].send(signal.SIGSTOP)
    page.press("#message", "Enter")
    console.wait_for_text("#health", "^[ABC] is unreachable")
    assert "is not responding" in page.evaluate("headlines.at(-2)")
    page.unroute("**/livez")
    wait_for_switch(cluster, console)
    assert WARNING in page.inner_text("#response"), "the append was still waiting for its response"


def test_page_switches_with_the_warning_of_an_unconfirmed_change_to_a_consumer(cluster, browser):
    master = cluster.url(MASTER)
    last = scenarios.append(cluster, "bounces", w="all")
    url = f"{master}/consumers/mailer"
    run = call("POST", url, body=json.dumps({"holder": "h1"})).json()
    progress = {"lease": run["lease"], "handled_id": last, "failed": {last: "OSError"}}
    assert call("PUT", url, body=json.dumps(progress)).is_success
    console = Console(browser, master, fragment="#consumers")
    page = console.page
    page.route("**/retry", lambda route: route.abort("connectionreset"))
    page.click(".undelivered .retry")
    console.wait_for_text("#outcome", "was not confirmed")
    page.route(f"{master}/**", lambda route: route.abort("connectionrefused"))
    console.wait(lambda: not page.url.startswith(master), "the page switches")
    page.wait_for_selector("#outcome", state="visible")
    assert "was not confirmed" in page.inner_text("#outcome")
    console.close()


def test_page_starts_empty_if_its_link_was_cut_off(cluster, browser):
    console = Console(browser, cluster.url(MASTER), fragment="#handover=%7B%22addr")
    console.wait_for_text("#health", "The cluster is healthy")
    assert console.page.url.endswith("/console")
    console.close()


def test_crafted_link_only_fills_the_form(cluster, browser):
    markup = "<img src=x id=injected>"
    work = {
        "address": "#cluster",
        "texts": {"#message": markup, "#append-rate": "20", "#token-input": "x"},
        "append": {"w": markup, "isUnconfirmed": markup},
    }
    console = Console(browser, cluster.url(MASTER), fragment=f"#handover={quote(json.dumps(work))}")
    page = console.page
    console.wait_for_text("#health", "The cluster is healthy")
    values = [page.input_value(field) for field in work["texts"]]
    assert values == [markup, "0", ""]
    assert page.locator("#injected").count() == 0
    assert page.inner_text("#code").count(markup) == 1
    assert not [url for url in console.requests if url.endswith("/logs")]
    console.close()


def test_page_with_a_token_links_to_another_node_and_takes_its_draft_there(browser, tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        master = cluster.current_master()
        console = Console(browser, master.url, fragment="#cluster", ignore_https_errors=True)
        page = console.page
        console.submit("#token-input", cluster.admin["REPLOG_TOKEN"])
        console.wait_for_text("#health", "The cluster is healthy")
        fill_draft(page)
        page.route(f"{master.url}/**", lambda route: route.abort("connectionrefused"))
        page.get_by_role("link", name="the console of ").click()
        console.submit("#token-input", cluster.admin["REPLOG_TOKEN"])
        console.wait_for_text("#health", "The cluster is healthy")
        assert not page.url.startswith(master.url)
        assert_has_draft(page)
        console.close(expected="401")
