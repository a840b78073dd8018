"""Makes the pictures in docs/images, from a real cluster.

pip install playwright pillow      and chromium, as Debian's package
python -m docs.screenshots         ports 8000 to 8002 must be free, or give another first one
"""

from __future__ import annotations

import json
import math
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from unittest.mock import patch

from PIL import Image
from playwright.sync_api import Page, expect, sync_playwright

from replog import Client, Entry
from tests.support.old_log import OldEntry, OldLog

IMAGES = Path(__file__).with_name("images")
COLOURS = 200
NODES = ("master", "secondary-1", "secondary-2")
SIZE = {"width": 1280, "height": 800}


class ShopLog(OldLog):
    """An audit log whose events are short enough for a picture, and are most frequent by day."""

    def entry(self, entry_id: int) -> OldEntry:
        entry, chance = super().entry(entry_id), random.Random(entry_id)
        actions = {
            "shop": ("order", "cancel"),
            "billing": ("pay", "refund"),
            "support": ("credit",),
        }
        event = {
            "action": chance.choice(actions[entry.by]),
            "amount": chance.randint(500, 20_000) / 100,
            "currency": "EUR",
            "user": {"id": entry.user + 40, "ip": f"192.0.2.{entry.user + 100}"},
            "outcome": chance.choice(("ok", "ok", "ok", "denied")),
        }
        even_time = datetime.fromisoformat(entry.time)
        phase = math.tau * even_time.timestamp() / 86_400
        stored = even_time + timedelta(hours=2.2 * math.sin(phase) + 3 * math.sin(phase / 7))
        return replace(
            entry,
            message=json.dumps(event),
            topic=f"order-{4000 + entry_id // 9}",
            time=stored.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        )


@contextmanager
def cluster(port: int, data_dir: str, *options: str) -> Iterator[str]:
    """Run `replog up`, and yield the master's URL."""
    command = [sys.executable, "-m", "replog", "up", "--port", str(port), "--data-dir", data_dir]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            if not any(line.startswith("ready in") for line in process.stdout):
                sys.exit("the cluster did not start")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def take_orders(url: str, seconds: float) -> None:
    """Append about four entries a second, as a company with some shops would."""
    end = time.monotonic() + seconds
    with Client(url) as client:
        while time.monotonic() < end:
            what = random.choice(("paid", "packed", "shipped", "returned"))
            shop = random.choice(
                ("berlin", "berlin", "lisbon", "online", "online", "online", "oslo")
            )
            client.append(f"order {random.randint(4380, 4410)} {what}", w=1, topic=shop)
            time.sleep(0.22)


def picture(page: Page, name: str) -> None:
    """Save what the page shows, in so few colours that it is small."""
    shown = Image.open(BytesIO(page.screenshot())).convert("RGB")
    counted = shown.getcolors(shown.width * shown.height) or []
    palette = Image.new("P", (1, 1))
    palette.putpalette([part for _, colour in sorted(counted)[-COLOURS:] for part in colour])
    few = shown.quantize(palette=palette, dither=Image.Dither.NONE)
    few.save(IMAGES / f"{name}.png", optimize=True)
    print(name, (IMAGES / f"{name}.png").stat().st_size)


def picture_searches(page: Page, url: str) -> None:
    """Make the pictures of the Entries view."""
    page.goto(f"{url}/console#entries?column=action")
    page.fill("#find", "user.id=42 since:2026-12-22 until:2026-12-23")
    page.press("#find", "Enter")
    expect(page.locator("#status")).to_contain_text("found")
    page.locator(".row").nth(2).click()
    expect(page.locator("#copies")).to_be_visible()
    expect(page.locator("#chart-total")).to_contain_text("entries")
    expect(page.locator("#values")).to_contain_text("refund")
    picture(page, "console-entries")
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size(SIZE | {"height": 660})
    page.fill("#find", "action=refund outcome=denied since:2026-12-15 until:2026-12-24")
    page.press("#find", "Enter")
    expect(page.locator("#status")).to_contain_text("These are the newest")
    expect(page.locator("#chart-total")).to_contain_text("entries")
    expect(page.locator("#values")).to_contain_text("refund")
    page.hover("#bar-44")
    picture(page, "console-chart")


def picture_consumers(page: Page, url: str) -> None:
    """Make the picture of the Consumers view, with consumers that fail in different ways."""
    stop = Event()

    def refuse(error: Exception, *ids: int) -> Callable[[Entry], None]:
        def handle(entry: Entry) -> None:
            if entry.id in ids:
                raise error

        return handle

    with (
        patch("socket.gethostname", lambda: "app-1"),
        Client(url) as client,
        ThreadPoolExecutor(4) as pool,
    ):
        client.set_consumer("backup:offsite", 1996)
        client.set_consumer("monthly-report", 1201)
        start = partial(pool.submit, client.consume, if_new=1800, stop=stop)
        start("search-index", refuse(ValueError()))
        start("mailer", refuse(ConnectionError("the mail server is down"), 1843, 1858), tries=1)
        start("warehouse", refuse(TimeoutError("no response within 30 s"), 1931), tries=None)
        start("crm", refuse(LookupError("unknown customer"), 1876), order_per_topic=True)
        try:
            page.goto(f"{url}/console#consumers")
            expect(page.locator(".age", has_text="stored")).to_have_count(4, timeout=30_000)
            expect(page.locator(".consumer", has_text="no lag")).to_have_count(3, timeout=30_000)
            expect(page.locator(".backup")).to_contain_text("ago")
            picture(page, "console-consumers")
        finally:
            stop.set()


def picture_cluster(page: Page, url: str) -> None:
    """Picture a healthy cluster, and then one with a delayed secondary."""
    page.goto(f"{url}/console")
    take_orders(url, 20)
    page.reload()  # which sorts the topics
    take_orders(url, 5)  # A page that is still loading would delay the append's response.
    page.press("#message", "Enter")
    take_orders(url, 3)
    expect(page.locator("#health")).to_contain_text("The cluster is healthy")
    picture(page, "console")
    page.once("dialog", lambda dialog: dialog.accept())
    page.locator("input[type=range]").last.fill("7")  # the step of 3 s
    page.locator("#concern label").last.click()
    take_orders(url, 10)
    page.press("#message", "Enter")
    take_orders(url, 1.5)
    picture(page, "console-slow-copy")


def main(port: int) -> None:
    """Make all pictures."""
    IMAGES.mkdir(exist_ok=True)
    random.seed(1)
    with TemporaryDirectory() as data_dir, sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox"]
        )
        log = ShopLog(
            entries=20_000, users=8, age=timedelta(days=29), end=datetime(2026, 12, 24, tzinfo=UTC)
        )
        log.write(*(Path(data_dir, name) for name in NODES))
        with cluster(port, data_dir) as url:
            page = browser.new_page(viewport=SIZE, color_scheme="light")
            picture_searches(page, url)
            page.close()
        end = datetime.now(UTC) - timedelta(hours=6)  # `ShopLog` moves times by up to 5.2 hours.
        recent = ShopLog(entries=2000, segments=2, age=timedelta(days=1), end=end)
        recent.write(*(Path(data_dir, "recent", name) for name in NODES))
        with cluster(port, f"{data_dir}/recent") as url:
            page = browser.new_page(viewport=SIZE | {"height": 750}, color_scheme="light")
            picture_consumers(page, url)
            page.close()
        with cluster(port, data_dir, "--fresh", "--failover", "new") as url:
            page = browser.new_page(viewport=SIZE, color_scheme="light")
            picture_cluster(page, url)
            page.close()
        with cluster(port, data_dir, "--lab", "--fresh"):
            page = browser.new_page(viewport=SIZE, color_scheme="light")
            page.goto(f"http://127.0.0.1:{port + 90}/")
            expect(page.locator("#caption")).to_contain_text("same log", timeout=30_000)
            page.keyboard.press("4")
            page.keyboard.press("s")  # slowly: a vote is long on its way
            for caption in ("if it crashes?", "heartbeats stop", "no master", "requests votes"):
                expect(page.locator("#caption")).to_contain_text(caption, timeout=30_000)
                expect(page.locator("[data-do=next][aria-disabled=false]")).to_be_visible()
                page.wait_for_timeout(1000)  # Like a presenter, let the step's frames arrive.
                page.keyboard.press(" ")
            expect(page.locator("#caption")).to_contain_text("once per epoch")
            expect(page.locator(".message.accept")).to_be_visible()
            page.wait_for_timeout(1500)
            picture(page, "lesson-vote")
        browser.close()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 8000)
