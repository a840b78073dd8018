"""What the console shows to a token that may read only some topics, or none. NETWORK."""

import json
from types import SimpleNamespace

import pytest

from replog import Client
from replog.credentials.tokens import add_token
from tests.console.page import Console, assert_accessible, assert_fits
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.tools import needs

pytestmark = needs("chromium")

PREFIXES = [f"c{number}/" for number in range(20)]
"""These are more than a search can name."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    file = str(directory / "tokens")
    roles = {"writer": "append", "reseller": ",".join(f"read:{prefix}" for prefix in PREFIXES)}
    tokens = {name: add_token(file, name, role) for name, role in roles.items()}
    with ProcessCluster(directory, secondaries=0, master_options=["--tokens", file]) as cluster:
        url = cluster.start_all().url(MASTER)
        topics = ["c0/a", "secret", "c19/b", "secret"]
        with Client(url, token=tokens["writer"]) as client:
            client.append_many([{"of": topic} for topic in topics], topics=topics)
        yield SimpleNamespace(url=url, **tokens)


def test_token_gets_all_of_its_prefixes(node, browser):
    console = Console(browser, node.url, fragment="#entries?column=of")
    page = console.page
    console.submit("#token-input", node.reseller)
    console.wait_for_text(
        "#chart-total, #values a, #status", r"^2 entries c0/a 1 c19/b 1 2 found\.$"
    )
    with page.expect_download() as started:
        page.click("#download")
    lines = started.value.path().read_text().splitlines()
    assert [json.loads(line)["id"] for line in lines] == [1, 3]
    console.submit("#find", "#3")
    console.wait_for_text("#entry pre", "c19/b")
    console.submit("#find", "since:1h")
    page.get_by_role("link", name="Only c19/*").click()
    console.wait_for_text("#chart-total, #log td a", "^1 entry 3$")
    page.fill("#find", "topic:c1")
    page.wait_for_selector("#topic-suggestions [value='topic:c19/b']", state="attached")
    page.click("#cluster-link")
    console.wait_for_text("#live", "(?s)(?=.*c0/a)(?=.*c19/b)")
    assert page.is_hidden("#other-token")
    console.close(expected="401")


@pytest.mark.parametrize("fragment", ["", "#entries?topic=c0/a"])
def test_token_that_may_not_read_can_be_replaced(node, browser, fragment):
    console = Console(browser, node.url, fragment=fragment)
    page = console.page
    console.submit("#token-input", node.writer)
    console.wait_for_text("#other-token:visible", "may not read")
    assert_fits(page, 320)
    assert_accessible(page, "light")
    page.get_by_role("button", name="Enter another token").click()
    console.submit("#token-input", node.reseller)
    console.wait_for_text("#status", "^1 found" if fragment else "^2 found")
    assert page.is_hidden("#other-token")
    console.close(expected="401|403")
