"""The site of `make docs` in a real browser. NETWORK."""

import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from tests.drills.manual import read_steps
from tests.support.launching import ROOT
from tests.support.quiet_server import QuietServer
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, needs("chromium", "make")]


@pytest.fixture(scope="module")
def site():
    """The URL of a newly built site."""
    build = subprocess.run(["make", "docs"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stdout + build.stderr
    handler = partial(SimpleHTTPRequestHandler, directory=ROOT / "build/site")
    with QuietServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("words", "path", "anchor"),
    [
        ("upgrade", "/docs/operations/upgrade/", ""),
        ("roll back", "/docs/operations/upgrade/", "roll-back-downgrade"),
        ("take-over", "/docs/operations/recovery/", "take-over-by-a-survivor"),
    ],
)
def test_search_finds_the_current_procedure_first(site, browser, words, path, anchor):
    with browser.new_page() as page:
        page.goto(site)
        page.get_by_role("button", name="Search").click()
        page.get_by_role("combobox", name="Search").fill(words)
        first_result = page.locator('a[href*="?h="]').first
        expect(first_result).to_be_visible(timeout=DEADLINE_S * 1000)
        link = urlsplit(first_result.get_attribute("href"))
    assert (link.path, link.fragment) == (path, anchor)


def test_copy_buttons_give_the_commands_that_the_drill_of_a_restore_runs(site, browser):
    steps = read_steps((ROOT / "docs/operations/recovery.md").read_text(), "Restore a backup")
    copied = {}
    with browser.new_page(permissions=["clipboard-read", "clipboard-write"]) as page:
        page.goto(f"{site}/docs/operations/recovery/")
        items = page.locator("#restore-a-backup ~ ol").first.locator("> li")
        for number in steps:
            items.nth(number - 1).get_by_title("Copy to clipboard").click()
            copied[number] = page.evaluate("navigator.clipboard.readText()").strip()
    assert copied == {number: commands.strip() for number, commands in steps.items()}
