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


def new_event_loop():
    """Return a loop whose time starts at 0."""
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    return loop


def elapsed_s(scenario):
    """Run the coroutine function `scenario` on a new loop, and return the time at its end."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(scenario())
        return runner.get_loop().time()
