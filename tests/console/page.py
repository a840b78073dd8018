"""The console's page in a browser, and the checks of its layout."""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page

from replog.http.routes.administration.cluster import ClusterView
from tests.support.waiting import DEADLINE_S, wait_until

NETWORK_ERRORS = re.compile(
    "ERR_(CONNECTION_(REFUSED|RESET)|EMPTY_RESPONSE|NETWORK_CHANGED|SOCKET_NOT_CONNECTED)"
)
"""Browser errors that a killed node causes, possibly in the middle of a response.

Chromium also aborts requests when an address of the machine changes, as it does in Docker tests.
"""

HIDEABLE = """
Object.defineProperty(document, 'hidden', {get: () => window.isHidden ?? false});
"""

AUTOMATIC_COUNT_MS = 5000
"""After this time, the chart stops counting until the user asks for more."""

PATIENT_COUNT = f"""{{
  const schedule = setTimeout
  window.setTimeout = (run, ms) =>
    schedule(run, ms === {AUTOMATIC_COUNT_MS} ? {1000 * DEADLINE_S} : ms)
}}"""
"""Lets a count finish on a busy machine.

`page.clock` replaces this `setTimeout`, so a test that uses the clock has the real limit.
"""


class Console:
    """A page at /console, with its requests and its logged errors."""

    def __init__(
        self,
        browser: Browser,
        url: str,
        *,
        cluster_view: Callable[[], ClusterView] | None = None,
        fragment: str = "",
        **options: object,
    ) -> None:
        """Open the console. If `cluster_view` is given, it supplies the responses to `GET
        /cluster`.
        """
        context = browser.new_context(**{"viewport": {"width": 1440, "height": 900}, **options})
        self.page: Page = context.new_page()
        self.requests: list[str] = []
        self.errors: list[str] = []
        self.page.add_init_script(HIDEABLE)
        self.page.add_init_script(PATIENT_COUNT)
        self.page.on("request", lambda request: self.requests.append(request.url))
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", lambda message: self.errors.append(message.text))
        if cluster_view is not None:
            self.page.route(
                "**/cluster?*",
                lambda route: route.fulfill(body=msgspec.json.encode(cluster_view())),
            )
        self.page.goto(f"{url}/console{fragment}")

    def wait_for_text(self, selector: str, pattern: str) -> str:
        """Wait until the text of `selector` matches `pattern`, and return it."""

        def current_text() -> str:
            return " ".join(self.page.locator(selector).all_inner_texts())

        wait_until(
            lambda: re.search(pattern, current_text()) is not None,
            f"the text of {selector} matches {pattern}",
            explain=lambda: f"{current_text()}\n{self.page.inner_text('body')}\n{self.errors}",
        )
        return current_text()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for an event's effect. Playwright calls handlers only within a call of its own."""

        def is_met() -> bool:
            self.page.wait_for_timeout(0)
            return bool(condition())

        wait_until(is_met, what)

    def record_requests(self, method: str) -> list[dict]:
        """Return the list to which the body of each later request with this method is added."""
        bodies: list[dict] = []
        self.page.on(
            "request",
            lambda request: request.method == method and bodies.append(request.post_data_json),
        )
        return bodies

    def submit(self, selector: str, text: str) -> None:
        self.page.fill(selector, text)
        self.page.press(selector, "Enter")

    def wait_for_search(self, text: str) -> None:
        """Wait until the search field contains exactly `text`."""
        wait_until(
            lambda: self.page.input_value("#find") == text,
            f"the search field contains {text}",
            explain=lambda: self.page.input_value("#find"),
        )

    def choose_local_zone(self) -> None:
        self.page.click("#period summary")
        self.page.select_option("[name=zone]", "local")
        self.page.keyboard.press("Escape")

    def close(self, *, expected: str = "^$") -> None:
        """Close the page, and assert that it logged no errors except for network errors and
        those that match `expected`.
        """
        self.page.context.close()
        errors = [text for text in self.errors if not re.search(expected, text)]
        assert [text for text in errors if NETWORK_ERRORS.search(text) is None] == [], errors


def assert_fits(page: Page, width: int) -> None:
    page.set_viewport_size({"width": width, "height": 900})
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def assert_accessible(page: Page, scheme: str) -> None:
    page.emulate_media(color_scheme=scheme)
    found = Axe().run(page)
    assert found.violations_count == 0, f"{page.viewport_size}, {scheme}: {found.generate_report()}"
