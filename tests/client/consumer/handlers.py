"""Entries and handlers for a consumer in a `ConsumerWorld`."""

from replog.core.types import TICK_S


def fill(world, count, *topics):
    """Append entries, cycling through these topics."""
    end = len(world.committed_entries) + count
    for number in range(count):
        topic = (topics[number % len(topics)],) if topics else ()
        world.append(world.master.name, b"%d" % (end - number), topics=topic)
    world.run_until(lambda: len(world.committed_entries) == end)


class Handler:
    """Records when it received each entry, and fails as configured."""

    def __init__(self, world, *, takes_s=0.0, fails=lambda entry: False):
        self.world, self.takes_s, self.fails, self.calls = world, takes_s, fails, []

    async def __call__(self, entry):
        self.calls.append((round(self.world.now * TICK_S, 1), entry.id))
        if self.takes_s:
            await self.world.alive[-1].pause(self.takes_s)
        if self.fails(entry):
            raise ValueError("no number")

    @property
    def ids(self):
        return [entry_id for _, entry_id in self.calls]


def is_over(process):
    return process.running[0].is_over
