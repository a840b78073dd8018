"""An append passes each file that docs/architecture.md names on its way."""

import asyncio
import re
import sys
import threading
from pathlib import Path

import replog
from replog.http.app import create_app
from replog.http.server.listener import listen, serve
from tests.http.raw import request_bytes
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

SOURCE = Path(replog.__file__).parent
BODY = b'{"message":"x"}'
REQUEST = request_bytes("POST", "/logs", BODY, {"Content-Type": "application/json"})


def named() -> set[str]:
    text = (SOURCE.parent.parent / "docs/architecture.md").read_text()
    [table] = re.findall(r"The append passes these files.*?\n\n(.*?)\n\n", text, re.DOTALL)
    return set(re.findall(r"`([a-z]+/[a-z_]+\.py)`", table))


async def append(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(REQUEST)
    assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
    writer.close()


async def test_an_append_passes_every_file_that_the_documents_name(nodes):
    passed: set[str] = set()

    def note(frame, event, argument):
        if event == "call" and frame.f_code.co_filename.startswith(str(SOURCE)):
            passed.add(str(Path(frame.f_code.co_filename).relative_to(SOURCE)))

    threading.setprofile(note)  # for the threads that the nodes start
    try:
        await nodes.secondary("s1")
        master = await nodes.master("s1")
    finally:
        threading.setprofile(None)
    await master.linked()
    await master.ready()
    [listener] = listen("127.0.0.1", 0)
    stop = asyncio.Event()
    app = create_app(master.node)
    serving = asyncio.create_task(serve(app, master.node, stop=stop, listeners=[listener]))
    passed.clear()
    sys.setprofile(note)
    try:
        await asyncio.wait_for(append(listener.getsockname()[1]), DEADLINE_S)
        await until(lambda: named() <= passed, "all are passed", lambda: named() - passed)
    finally:
        sys.setprofile(None)
    stop.set()
    await serving
