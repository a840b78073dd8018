"""An event loop whose clock jumps to the next timer, for scenarios without sockets."""

import asyncio
import selectors


class SkippingSelector(selectors.SelectSelector):
    """Advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "nothing can end the wait"
        self.now += timeout
        assert self.now < 600, "the scenario does not end"
        return []


def elapsed_s(scenario):
    """Run the coroutine function `scenario` from the time 0, and return the time at its end."""
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(scenario())
    return selector.now
