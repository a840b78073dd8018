"""The player divides the recorded frames among the captions."""

import asyncio
from contextlib import aclosing

from replog.tools.lesson.cluster_control import ClusterControl
from replog.tools.lesson.player import Lesson
from replog.tools.lesson.scenes import Scene
from tests.support.waiting import DEADLINE_S

PORTS = {f"http://127.0.0.1:{port}": port for port in (8000, 8001, 8002)}
A, B, _ = PORTS


class NoProcesses:
    def kill(self, url):
        pass


class ClusterWithoutNodes(ClusterControl):
    async def is_in_initial_state(self):
        return True

    async def reset(self):
        pass


def down_nodes_by_caption(play):
    """Press Next as early as possible, and return the nodes that are down at each press."""

    async def present():
        scenes = [Scene("Test", play)] * 2  # The last step of the last scene offers no Next.
        lesson = Lesson(ClusterWithoutNodes(PORTS, NoProcesses()), scenes)
        running = asyncio.create_task(lesson.run())
        shown, picture = {}, None
        async with asyncio.timeout(DEADLINE_S), aclosing(lesson.watch()) as updates:
            async for update in updates:
                picture = update.initial_picture or picture
                picture = update.frames[-1].picture if update.frames else picture
                if update.state.is_ready:
                    down = [node.name for node in picture.nodes if not node.is_up]
                    shown[update.state.caption] = down
                    if update.state.caption == "last":
                        break
                    lesson.handle_command("next")
        running.cancel()
        return shown

    return asyncio.run(present())


def is_a_down(picture):
    return not picture.node("A").is_up


def test_next_is_offered_only_when_the_picture_of_the_caption_has_appeared():
    async def play(narrate, cluster):
        await narrate("first", until=is_a_down)
        cluster.kill(A)
        await narrate("last")

    assert down_nodes_by_caption(play)["first"] == ["A"]


def test_picture_stays_while_the_nodes_continue():
    async def play(narrate, cluster):
        await narrate("first", until=is_a_down)
        for url in (A, B):
            cluster.kill(url)
            await cluster.wait_until(lambda url=url: not cluster.recording.nodes[url].is_up)
        await narrate("already shown", until=is_a_down)
        await narrate("last")

    assert down_nodes_by_caption(play) == {
        "first": ["A"],
        "already shown": ["A"],
        "last": ["A", "B"],
    }
