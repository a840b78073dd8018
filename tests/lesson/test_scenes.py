"""`replog up --lab` plays its scenes on real nodes. `tests/console` shows them in a browser."""

import json
import time

import httpx2

from replog import Client
from replog.lesson.player import TIMEOUT_CAPTION
from replog.lesson.scenes import SCENES
from tests.support.up import up
from tests.support.waiting import DEADLINE_S, STARTUP_DEADLINE_S

LESSON_PORT_OFFSET = 90
LAST_STEP = (len(SCENES) - 1, 3)
"""The indexes of the last scene and of its last caption."""


def updates(stream):
    """Yield the events of the stream, and fail if only keepalives arrive for too long."""
    received_at = time.monotonic()
    for line in stream.iter_lines():
        assert time.monotonic() < received_at + STARTUP_DEADLINE_S, "the lesson does not advance"
        if line.startswith("data: "):
            received_at = time.monotonic()
            yield json.loads(line.removeprefix("data: "))


def test_next_button_leads_through_every_scene(tmp_path):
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
        frames, finished_playback = [], None
        for update in events:
            state = update["state"]
            assert state["caption"] != TIMEOUT_CAPTION, (state, running.output())
            frames += update.get("frames", ())
            if state["is_ready"] and state["playback_id"] != finished_playback:
                if (state["scene"], state["step"]) == LAST_STEP:
                    break
                finished_playback = state["playback_id"]
                page.post("/do/next").raise_for_status()
        assert frames
        with Client(running.urls) as client:
            *_, last = client.read(level="master")
        assert last.message == "pasta"
        assert "Traceback" not in running.output()
