"""The speeds and fault rates that a seed selects for its history.

PURE.

Each history omits some faults and stresses others. With every fault at its usual rate, all
histories would look alike (swarm testing, Groce et al. 2012).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from replog.core.write_concern import WriteConcern
from tests.simulator.clock import seconds

ACTIONS: dict[str, float] = {
    "append": 30.0,
    "burst": 4.0,
    "read": 14.0,
    "retry": 7.0,
    "receipt": 3.0,
    "abandon": 3.0,
    "kill": 3.0,
    "lose power": 3.0,
    "lose power everywhere": 0.6,
    "lose power in a sync": 4.0,
    "stop": 1.0,
    "restart": 12.0,
    "cut connection": 4.0,
    "pause": 2.5,
    "resume": 6.0,
    "wipe": 1.0,
    "corrupt disk": 1.5,
    "lose tail": 1.0,
    "lose oldest segments": 1.0,
    "lose tail with a lagging secondary": 1.0,
    "take over": 0.9,
    "fill disk": 0.7,
    "free disk": 2.0,
    "fail sync": 0.8,
    "fail write": 0.4,
    "die in a call": 3.0,
    "write back": 2.0,
    "drop clean pages": 1.0,
    "corrupt a batch": 0.6,
    "duplicate a message": 1.0,
    "isolate master": 0.7,
    "slow network": 0.7,
    "jump clock": 0.7,
    "change delay": 0.7,
    "scrub": 1.0,
    "back up": 2.0,
    "roll back to a backup": 0.7,
    "restore from a secondary": 0.5,
    "hang reads": 0.7,
}
"""The relative weight of each action."""

UNCAPPED_ACTIONS: dict[str, float] = {
    "corrupt any file": 2.0,
    "lose any tail": 1.0,
    "ignore syncs": 3.0,
    "lose writes": 2.0,
    "wipe any": 0.7,
    "corrupt a batch": 2.0,
    "lose power everywhere": 2.0,
}
"""Additional weights for histories that may destroy the last copy and check only safety."""

REQUIRED_ACTIONS = frozenset({"append", "read", "restart", "resume", "free disk"})
"""The actions that every profile includes, because a history cannot progress without them."""


TICK_RANGES = ((100, 500), (500, 3000), (1000, 5000))
"""Ranges for the time between two ticks of a core. Long histories skip the costly first one."""
LONG_GAP = 2000
STEPS = (30, 90)
STEPS_LONG = (20, 60)
RECOVERY_TICK = (500, 3000)


@dataclass(frozen=True, slots=True)
class Profile:
    """The parameters of one history, drawn once for each seed.

    Attributes:
        actions: The weight of each action.
        gap: The bounds of the time between two actions, in clock units.
        latency, write, sync, event, read: The bounds of each operation's duration.
        tick: The bounds of the time between two ticks of a core.
        restart: The bounds of how long a node stays down by default. Only the upper one is used.
        key_window: The number of recent entries whose keys a master remembers (P6).
        window: The maximum number of bytes that a node returns for one `Fetch`.
        drift: How far a node's clock rate may differ from the simulator's, per mille.
        is_capped: Whether faults spare the last copy, so that all guarantees hold.
    """

    secondaries: int
    steps: int
    actions: dict[str, float]
    gap: tuple[int, int]
    latency: tuple[int, int]
    write: tuple[int, int]
    sync: tuple[int, int]
    event: tuple[int, int]
    read: tuple[int, int]
    tick: tuple[int, int]
    restart: tuple[int, int]
    segment_bytes_max: int
    default_concern: WriteConcern
    requires_quorum: bool
    delays: tuple[float, ...]
    late_bytes_reach_the_core: bool
    encodes_messages: bool
    key_window: int
    window: int
    drift: int
    is_capped: bool


def draw_profile(
    random: Random, *, steps: int | None, focus: str | None = None, is_capped: bool = True
) -> Profile:
    """Draw a random profile. `focus` names an action that gets a high, fixed weight."""
    secondaries = random.choice((1, 2, 2, 2, 2, 3))
    actions = {
        name: weight * random.choice((0.3, 1.0, 1.0, 3.0))
        for name, weight in ACTIONS.items()
        if name in REQUIRED_ACTIONS or random.random() < 0.6
    }
    if not is_capped:
        actions |= {
            name: weight * random.choice((0.3, 1.0, 3.0))
            for name, weight in UNCAPPED_ACTIONS.items()
        }
    if focus is not None:
        actions[focus] = 30.0
    is_slow_disk = random.random() < 0.15
    gap = random.choice(((0, 30), (0, 200), (0, 2000), (100, 8000)))
    return Profile(
        secondaries=secondaries,
        steps=random.randint(*(STEPS_LONG if gap[1] > LONG_GAP else STEPS))
        if steps is None
        else steps,
        actions=actions,
        gap=gap,
        latency=random.choice(((1, 10), (1, 60), (1, 60), (5, 600))),
        write=(0, random.choice((1, 10))),
        sync=(0, 3000) if is_slow_disk else (1, random.choice((10, 60))),
        event=(0, random.choice((1, 10, 60))),
        read=(0, random.choice((1, 10, 100))),
        tick=random.choice(TICK_RANGES[gap[1] > LONG_GAP :]),
        restart=random.choice(((10, 300), (100, seconds(1.0)), (100, seconds(8.0)))),
        segment_bytes_max=random.choice((700, 1500, 4000, 100_000)),
        default_concern=random.choice(("all", "all", "majority", 1)),
        requires_quorum=random.random() < 0.1,
        delays=tuple(
            random.choice((0.0, 0.0, 0.0, 0.05, 1.0)) if random.random() < 0.3 else 0.0
            for _ in range(secondaries)
        ),
        late_bytes_reach_the_core=random.random() < 0.5,
        encodes_messages=random.random() < 0.1,
        key_window=random.choice((3, 8, 30, 100_000, 100_000)),
        window=random.choice((1, 1000, 100_000)),
        drift=random.choice((0, 0, 10)),
        is_capped=is_capped,
    )


def quiet_profile(*, secondaries: int) -> Profile:
    """Return a profile for scripted scenarios, with short delays and no random actions."""
    return replace(
        draw_profile(Random(0), steps=0),
        secondaries=secondaries,
        actions={},
        latency=(1, 30),
        write=(0, 5),
        sync=(1, 20),
        event=(0, 5),
        read=(0, 5),
        tick=(500, 1500),
        restart=(0, 10**12),
        segment_bytes_max=1500,
        default_concern="all",
        requires_quorum=False,
        delays=(0.0,) * secondaries,
        key_window=100_000,
        drift=0,
    )
