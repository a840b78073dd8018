"""`replog up --lab` plays its scenes on real nodes. `tests/console` shows them in a browser."""

import json
import re
import time

import httpx2
import msgspec

from replog import Client
from replog.tools.lesson.player import TIMEOUT_CAPTION
from replog.tools.lesson.recording import DisplayedCluster
from replog.tools.lesson.scenes import SCENES
from tests.support.up import up
from tests.support.waiting import DEADLINE_S, STARTUP_DEADLINE_S

LESSON_PORT_OFFSET = 90
LAST_STEP = (len(SCENES) - 1, 3)
"""The indexes of the last scene and of its last caption."""

NAMES = r"((?:[A-G], )*(?:[A-G] and )?[A-G])"
CLAIMS = {
    rf"{NAMES} crashes": lambda node: not node.is_up,
    rf"{NAMES} restarts?": lambda node: node.is_up,
    rf"{NAMES} is (?:the master|elected)": lambda node: node.role == "master",
    rf"They elect {NAMES}": lambda node: node.role == "master",
    rf"{NAMES} (?:starts epoch|requests votes)": lambda node: node.role == "candidate",
    rf"{NAMES} refuses?:": lambda node: node.is_up and node.refuses,
    rf"{NAMES} cannot commit, so it steps down": lambda node: node.role != "master",
    rf"{NAMES} has not noticed": lambda node: node.log[-1].message == "apple",
    rf"{NAMES} follows ., and its uncommitted": lambda node: node.log[-1].message == "peach",
    rf"{NAMES} gets the missing entry": lambda node: node.log[-1].message == "plum",
    rf"{NAMES} (?:is slow|lags)": lambda node: node.delay_s,
    rf"{NAMES} has not stored": lambda node: node.stored_id < node.received_id,
}
"""What the captions say about nodes, and how the picture must show each of those nodes."""


def assert_captions_agree(pictures_by_caption):
    for pattern, is_shown in CLAIMS.items():
        claims = [match for text in pictures_by_caption if (match := re.search(pattern, text))]
        assert claims, pattern
        for claim in claims:
            picture = msgspec.convert(pictures_by_caption[claim.string], DisplayedCluster)
            for name in re.findall("[A-G]", claim[1]):
                assert is_shown(picture.node(name)), (claim.string, picture)


def updates(stream):
    """Yield the events of the stream, and fail if only keepalives arrive for too long."""
    received_at = time.monotonic()
    for line in stream.iter_lines():
        assert time.monotonic() < received_at + STARTUP_DEADLINE_S, "the lesson does not advance"
        if line.startswith("data: "):
            received_at = time.monotonic()
            yield json.loads(line.removeprefix("data: "))


def test_next_button_leads_through_every_scene_and_captions_agree_with_pictures(tmp_path):
    with (
        up(tmp_path, "--lab") as running,
        httpx2.Client(
            base_url=f"http://127.0.0.1:{running.port + LESSON_PORT_OFFSET}",
            headers={"Sec-Fetch-Site": "same-origin"},
            timeout=DEADLINE_S,
            trust_env=False,
        ) as page,
        page.stream("GET", "/watch") as stream,
    ):
        assert 'id="caption"' in page.get("/").text
        events = updates(stream)
        assert next(events)["scenes"] == [scene.title for scene in SCENES]
        pictures_by_caption, finished_playback = {}, None
        for update in events:
            state = update["state"]
            assert state["caption"] != TIMEOUT_CAPTION, (state, running.output())
            if update.get("frames"):
                pictures_by_caption[state["caption"]] = update["frames"][-1]["picture"]
            elif "initial_picture" in update:
                pictures_by_caption[state["caption"]] = update["initial_picture"]
            if (state["scene"], state["step"]) == LAST_STEP:
                break
            if state["is_ready"] and state["playback_id"] != finished_playback:
                finished_playback = state["playback_id"]
                page.post("/do/next").raise_for_status()
        assert_captions_agree(pictures_by_caption)
        with Client(running.urls) as client:
            *_, last = client.read(level="master")
        assert last.message == "pasta"
        assert "Traceback" not in running.output()
