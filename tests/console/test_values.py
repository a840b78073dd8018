"""The most frequent values of a column, in a real browser. NETWORK."""

import json
import re
from collections import Counter

import pytest

from replog import Client
from tests.console.page import Console, assert_accessible, assert_fits
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.tools import needs

pytestmark = needs("chromium")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        yield cluster.start_all().url(MASTER)


def append(url, topic, events):
    with Client(url) as client:
        client.append_many([*map(json.dumps, events)], topic=topic)


def test_selected_field_shows_its_ten_most_frequent_values_among_the_matches(url, browser):
    events = [{"user": {"id": f"u{n}"}} for n in range(1, 21) for _ in range(n)]
    append(url, "logins", ["no user", *events])
    append(url, "others", [{"user": {"id": "u1"}}] * 50)
    console = Console(browser, url, fragment="#entries?topic=logins")
    page = console.page
    page.locator(".row").first.click()
    assert page.is_hidden("#values")
    page.get_by_role("link", name='"id":').click()
    counts = Counter(event["user"]["id"] for event in events)
    top = " ".join(f"{value} {count}" for value, count in counts.most_common(10))
    rest = "and 10 more 1 entry with an object or no value"
    console.wait_for_text("#values li > *", f"^user.id {top} {rest}$")
    page.get_by_role("link", name="u17 17").click()
    console.wait_for_text("#status", "^17 found")
    console.wait_for_search('topic:logins user.id="u17"')
    page.get_by_label("Remove the column").wait_for(state="detached")
    page.go_back()
    page.get_by_label("Remove the column user.id").click()
    page.wait_for_selector("#values", state="hidden")
    console.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "groups"),
    [
        ("n", [[100, 1e2], [2**64], [2**64 + 1] * 2, ["0100"], [[7, 7], 7]]),
        ("version", [["3.10"] * 3, ["3.1"] * 2, [str(2**64)], [str(2**64 + 1)]]),
        (
            "flag",
            [[True, True], [None], ["False"], [""], [" a", " a"], ['"a"'], ["a*"], ["a", "a"]],
        ),
        ("Due Date", [["2026-03-10"], ["2026-03-10T09:00Z"] * 2, ["2026-03-10T10:00+01:00"]]),
    ],
)
def test_click_on_a_value_of_one_type_finds_exactly_its_entries(url, browser, key, groups):
    topic = key[0]
    append(url, topic, [{key: value} for group in groups for value in group])
    console = Console(browser, url, fragment=f"#entries?topic={topic}&column={key}")
    page = console.page
    for index, count in enumerate(sorted(map(len, groups), reverse=True)):
        link = page.locator("#values a").nth(index)
        assert link.inner_text().endswith(f" {count}")
        link.click()
        page.wait_for_selector("#values a", state="detached")
        console.wait_for_text("#status", f"^{count} found")
        page.go_back()
        console.wait_for_text("#status", f"^{sum(map(len, groups))} found")
    console.close()


@pytest.mark.slow
def test_value_has_no_link_if_it_is_too_long_or_already_searched(url, browser):
    append(url, "long", [{"a": "x" * 2000 + end} for end in "12"] + [{"a": "5.0"}, {"a": "5"}])
    console = Console(browser, url, fragment="#entries?topic=long&column=a")
    console.wait_for_text("#values span", '^"x+"… 1 "x+"… 1$')
    assert console.page.locator("#values a").all_inner_texts() == ["5 1", "5.0 1"]
    for width, scheme in ((320, "dark"), (1440, "light")):
        assert_fits(console.page, width)
        assert_accessible(console.page, scheme)
    console.submit("#find", 'topic:long a="5"')
    console.wait_for_text("#values span", "^5 1$")
    for text in ("since:2200-01-01", "since:2001-01-01 until:2001-01-02"):
        console.submit("#find", text)
        console.wait_for_text("#values span", "^No entries$")
    console.close()


@pytest.mark.slow
def test_failed_count_of_values_can_be_repeated(url, browser):
    append(url, "retried", [{"a": 1}])
    console = Console(browser, url, fragment="#entries?topic=retried")
    page = console.page
    page.route(re.compile("field=a"), lambda route: route.fulfill(body="{"), times=1)
    page.locator(".row").click()
    page.click("#entry .key")
    console.wait_for_text("#values .error", "^Counting failed.*cut off")
    page.click("#values button")
    console.wait_for_text("#values a", "^1 1$")
    console.close()
