"""The lesson of `replog up --lab`: played in a real browser, on real nodes.

NETWORK.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx2
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page

from tests.console.test_console import browser  # noqa: F401 - a fixture
from tests.processes.test_up import Up, up
from tests.support.tools import needs
from tests.support.waiting import wait_until

pytestmark = needs("chromium")

LESSON_AT, ROOM_AT = 90, 91

MISPLACED = """() => {
  const find = selector => [...document.querySelectorAll(selector)]
  const all = selector => find(selector).filter(one => one.checkVisibility())
  const box = one => one.getBoundingClientRect()
  const [footer] = all('footer'), heads = Math.min(...all('.head').map(one => box(one).top))
  const isOut = one => {
    const { left, right, top, bottom } = box(one)
    const end = one.closest('footer') ? innerHeight : box(footer).top
    return left < -1 || right > innerWidth + 1 || top < -1 || bottom > end + 1
  }
  return [
    ...all('#says span, #picture :is(text, rect, circle), footer button').filter(isOut),
    ...all('.entry:not(.token)')
      .filter(one => box(one.children[1]).right > box(one.lastChild).left),
    ...all('#says span').filter(one => box(one).bottom > heads),
  ].map(one => one.outerHTML)
}"""
"""Returns what is cut off, or stands where something else does."""


class Stage:
    """The page of the lesson, and what went wrong on it."""

    def __init__(self, browser: Browser, running: Up, *, at: int = LESSON_AT) -> None:  # noqa: F811
        self.running = running
        self.url = f"http://127.0.0.1:{running.port + at}/"
        self.page: Page = browser.new_page(viewport={"width": 1280, "height": 800})
        self.faults: list[str] = []
        self.page.on("pageerror", lambda error: self.faults.append(str(error)))
        self.page.on("console", lambda message: self.faults.append(message.text))
        self.page.goto(self.url)

    def waits(self) -> bool:
        """Return whether the lesson waits for who plays."""
        return self.page.get_attribute("[data-do=next]", "aria-disabled") == "false"

    def says(self) -> str:
        return self.page.inner_text("#says").replace("\n", " ")

    def scene(self) -> str:
        return self.page.inner_text("#scenes [aria-current]")[:1]

    def plays(self, scene: int) -> list[str]:
        """Play a scene to its end; return what was said."""
        if self.scene() != str(scene):
            self.page.keyboard.press(str(scene))
        said: list[str] = []

        def goes_on() -> bool:
            # The sentence first: the page may go on between two looks at it.
            return self.says() not in said and self.scene() == str(scene) and self.waits()

        for _ in range(SENTENCES[scene - 1]):
            wait_until(goes_on, f"scene {scene} goes on after {said}", explain=self.explain)
            said.append(self.says())
            assert self.page.evaluate(MISPLACED) == [], said
            if len(said) < SENTENCES[scene - 1]:
                self.page.keyboard.press(" ")
        return said

    def explain(self) -> str:
        return f"{self.says()} {self.faults} {self.running.said()}"

    def columns(self) -> list[list[str]]:
        """Return the entries that the picture shows of each node that is up."""
        nodes = self.page.locator("#picture > :is(.master, .secondary)").all()
        return [node.locator(".entry .left").all_text_contents() for node in nodes]

    def shows(self, *last: str) -> None:
        """Wait until each node that is up has these entries, and the same ones before them."""

        def is_so() -> bool:
            columns = self.columns()
            texts = [[entry.partition(" ")[2] for entry in column] for column in columns]
            return len(columns) > 1 and all(
                column == columns[0] and tuple(text[-len(last) :]) == last
                for column, text in zip(columns, texts, strict=True)
            )

        wait_until(is_so, f"all nodes show {last}", explain=lambda: str(self.columns()))


SENTENCES = (5, 5, 4, 8, 8, 5, 5, 3, 4)
"""Of each scene."""

ENDS = (
    ("coffee",),
    ("tea", "cake", "soup"),
    ("toast", "juice"),
    ("pizza",),
    ("peach",),
    ("plum",),
    ("salad",),
    ("honey", "sugar"),
    ("pasta",),
)
"""The entries that every node has after each scene."""


@contextmanager
def lesson(directory: Path, *options: str) -> Iterator[Up]:
    with up(directory, "--lab", "--room", "127.0.0.1", *options) as running:
        yield running
        assert "Traceback" not in running.said()


@pytest.mark.slow
@pytest.mark.parametrize(("secondaries", "times"), [(2, 2), (3, 1), (4, 1)])
def test_each_scene_is_played_to_its_end(
    tmp_path: Path,
    browser: Browser,  # noqa: F811
    secondaries: int,
    times: int,
) -> None:
    with lesson(tmp_path, "--secondaries", str(secondaries)) as running:
        stage = Stage(browser, running)
        for _ in range(times):
            for scene, last in enumerate(ENDS, start=1):
                said = stage.plays(scene)
                assert not [text for text in said if "too long" in text]
                stage.shows(*last)
                epoch = stage.page.locator(".master .epoch").text_content().split()[1]
                badge = stage.page.locator(".master .entry .right").last.text_content()
                # Only scene 6 appends its last entry before its election.
                assert (badge == f"e{epoch}") is (scene != 6)
        assert stage.faults == []
        stage.page.close()


def test_who_sits_at_the_machine_plays_and_others_watch(
    tmp_path: Path,
    browser: Browser,  # noqa: F811
) -> None:
    with lesson(tmp_path) as running:
        stage, phone = Stage(browser, running), Stage(browser, running, at=ROOM_AT)
        wait_until(stage.waits, "the first scene begins", explain=stage.explain)
        stage.page.keyboard.press("ArrowRight")
        wait_until(lambda: stage.says().startswith("A client sends"), "the second step begins")
        second = stage.says()
        for page in (stage, phone):
            wait_until(lambda page=page: page.says() == second, "all see it")  # type: ignore[misc]
        phone.page.keyboard.press("ArrowRight")
        phone.page.keyboard.press("4")
        assert phone.page.is_hidden("#keys")
        own = {"Sec-Fetch-Site": "same-origin"}
        foreign = {**own, "Host": "lesson.example"}
        for url, headers in ((phone.url, own), (stage.url, {}), (stage.url, foreign)):
            assert httpx2.post(f"{url}do/next", headers=headers).status_code == 404
        assert (stage.says(), stage.scene()) == (second, "1")
        assert stage.faults == phone.faults == []


@pytest.mark.slow
def test_the_page_is_accessible_and_large_enough_for_the_last_row(
    tmp_path: Path,
    browser: Browser,  # noqa: F811
) -> None:
    with lesson(tmp_path, "--secondaries", "4") as running:
        stage = Stage(browser, running)
        stage.plays(1)
        size = "parseFloat(getComputedStyle(document.querySelector('#says')).fontSize)"
        assert stage.page.evaluate(size) >= 36
        for scheme in ("light", "dark"):
            stage.page.emulate_media(color_scheme=scheme)
            for width, height in ((390, 844), (844, 390), (1280, 800), (1920, 1080)):
                stage.page.set_viewport_size({"width": width, "height": height})
                found = Axe().run(stage.page)
                assert found.violations_count == 0, found.generate_report()
                wait_until(
                    lambda: stage.page.evaluate(MISPLACED) == [],
                    f"nothing is cut off at {width} pixels",
                    explain=lambda: str(stage.page.evaluate(MISPLACED)),
                )
