"""A clock for the HTTP server that moves only when the test advances it."""

import asyncio
from math import ceil

from replog.http.server.clock import SWEEP_INTERVAL_S
from tests.support.waiting import DEADLINE_S


class ManualClock:
    """A `SweepClock`. Create it on the server's event loop, and advance it from the test's thread.

    It drives `ClientTimeouts`, except for the two that asyncio and the kernel enforce: the TLS
    handshake, and data that is unread in the socket buffers.
    """

    def __init__(self):
        self._loop = asyncio.get_running_loop()
        self._sweeps = asyncio.Queue()

    async def __call__(self, stop):
        stopped = asyncio.ensure_future(stop.wait())
        stopped.add_done_callback(lambda _: self._sweeps.put_nowait(None))
        while True:
            await self._sweeps.get()
            if stopped.done():
                return
            yield
            self._sweeps.task_done()

    def advance(self, seconds):
        """Let `seconds` pass, and return when the server has checked its connections."""
        self.start_advancing(seconds)
        asyncio.run_coroutine_threadsafe(self._sweeps.join(), self._loop).result(DEADLINE_S)

    def advance_past(self, timeout_s):
        """Advance to the latest time at which a timeout that starts now must have expired."""
        self.advance(timeout_s + 2 * SWEEP_INTERVAL_S)

    def start_advancing(self, seconds):
        """Like `advance`, but return immediately."""

        def request_sweeps():
            for _ in range(ceil(seconds / SWEEP_INTERVAL_S)):
                self._sweeps.put_nowait(None)

        self._loop.call_soon_threadsafe(request_sweeps)
