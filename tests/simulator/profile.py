"""The speeds and fault rates that a seed selects for its history.

PURE.

Each history omits some faults and stresses others. With every fault at its usual rate, all
histories would look alike (swarm testing, Groce et al. 2012).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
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
    "hang reads": 0.7,
    "fail reads": 1.0,
    "corrupt a running node": 1.0,
    "interrupt a repair": 1.0,
    "suspend": 1.0,
    "race on topics": 4.0,
    "acquire a lease": 2.0,
    "trim": 1.5,
}
"""The relative weight of each action."""

FIXED_MASTER_ACTIONS: dict[str, float] = {
    "take over": 0.9,
    "back up": 2.0,
    "roll back to a backup": 0.7,
    "restore from a secondary": 0.5,
}
"""The procedures for a fixed master. With failover, P3 excludes a copy of a voter's directory."""

FAILOVER_ACTIONS: dict[str, float] = {
    "end all outages": 6.0,
    "transfer the leadership": 2.0,
    "ask a replaced master": 1.0,
    "add a node": 1.5,
    "remove a node": 1.5,
    "move a node": 1.0,
    "swap two volumes": 0.5,
    "wipe two": 0.7,
    "lose all tails": 0.7,
    "corrupt an uncommitted batch": 0.5,
}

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

ELECTION_ACTIONS: dict[str, float] = {
    "append": 8.0,
    "trim": 2.0,
    "read": 3.0,
    "send requests": 4.0,
    "imitate former members": 3.0,
    "end all outages": 8.0,
    "start rival campaigns": 5.0,
    "transfer the leadership": 2.0,
    "kill the master": 2.0,
    "cut off": 3.0,
    "delay messages": 3.0,
    "hang disk": 1.0,
    "interrupt a write": 1.5,
    "ask a replaced master": 0.5,
    "lose power everywhere": 0.5,
    "suspend": 0.5,
    "stop": 0.5,
    "fill disk": 0.3,
    "acquire a lease": 1.0,
    "add a node": 1.0,
}
"""The weights in election histories."""

ELECTION_LOSSES = {
    "lose tail": 3.0,
    "lose all tails": 1.0,
    "corrupt a running node": 1.0,
    "corrupt an uncommitted batch": 1.5,
    "fail reads": 1.0,
    "wipe": 0.5,
}
"""The faults that only some of those histories have, because a majority may then not suffice."""

UNCAPPED_ELECTION_LOSSES = {
    "lose any tail": 2.0,
    "corrupt any file": 1.0,
    "corrupt the tail while running": 2.0,
    "wipe and cut off": 1.0,
    "force an election": 3.0,
    "lose committed entries": 2.0,
}
"""The faults that uncapped election histories add."""

SINGLE_VOTER_ACTIONS = {
    "lose tail": 6.0,
    "lose tail with a lagging secondary": 3.0,
    "corrupt disk": 3.0,
    "lose the marks": 2.0,
}
"""The weights that differ in histories that delay the bootstrap, and so keep a single voter."""

RECOVERY_ACTIONS = {
    "append": 10.0,
    "burst": 2.0,
    "read": 2.0,
    "trim": 1.0,
    "acquire a lease": 0.5,
    "end all outages": 6.0,
    "kill": 2.0,
    "lose power in a sync": 1.0,
    "pause": 3.0,
    "hang reads": 0.5,
    "corrupt any file": 0.5,
    "wipe any": 0.5,
    "fail reads": 0.5,
    "corrupt the tail while running": 2.0,
    "lose the first membership": 1.0,
    "restart with a loss": 6.0,
    "promote any node": 3.0,
}
"""The weights in recovery histories."""

FAULT_TRIGGERS = {
    **dict.fromkeys(("epoch", "vote", "transfer", "no-op", "report", "rejoin", "membership"), 0.4),
    "batch": 0.1,
    "fetch": 0.6,
    "truncation": 0.6,
}
"""The steps that a targeted fault may follow, each with the highest probability of one."""

REQUIRED_ACTIONS = frozenset(
    {"append", "read", "restart", "resume", "free disk", "end all outages"}
)
"""The actions that every profile includes, because a history cannot progress without them."""


TICK_RANGES = ((100, 500), (500, 3000), (1000, 5000))
"""Ranges for the time between two ticks of a core. Long histories skip the costly first one.

With failover, they skip the last one, because a core takes such gaps for a paused process.
"""
NODES_MAX = 5
LONG_GAP = 2000
STEPS = (30, 90)
STEPS_LONG = (20, 60)
RECOVERY_TICK = (500, 3000)


@dataclass(frozen=True, slots=True)
class Profile:
    """The parameters of one history, drawn once for each seed.

    Attributes:
        has_failover: Whether the nodes elect their master. Otherwise it is fixed.
        secondaries: The number of founding nodes besides the first master.
        spares: The number of nodes that may be added later.
        waits_for_all_founders: Whether a new log needs all founding nodes, as in containers.
        starts_after_bootstrap: Whether the faults wait for the first membership.
        election_timeouts_s: The values from which each node's setting is drawn.
        actions: The weight of each action.
        gap: The bounds of the time between two actions, in clock units.
        latency, write, sync, event, read: The bounds of each operation's duration.
        tick: The bounds of the time between two ticks of a core.
        restart: The bounds of how long a node stays down by default. Only the upper one is used.
        evicts_cache: Whether the cache of recent batches is often emptied, as under load.
        key_window: The number of recent entries whose keys a master remembers (P6).
        window: The maximum number of bytes that a node reads for one message or `Fetch`.
        drift: How far a node's clock rate may differ from the simulator's, per mille.
        is_capped: Whether faults spare the last copy, so that all guarantees hold.
        targeted_fault_rates: For each kind of step, the probability that a fault follows at once.
        replay_rate: The probability that an old vote or confirmation precedes a new one.
        distortion_rate: The probability that a vote claims a lost tail and other voters.
    """

    has_failover: bool
    secondaries: int
    spares: int
    waits_for_all_founders: bool
    starts_after_bootstrap: bool
    election_timeouts_s: tuple[float, ...]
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
    evicts_cache: bool
    key_window: int
    window: int
    drift: int
    is_capped: bool
    targeted_fault_rates: dict[str, float] = field(default_factory=dict)
    replay_rate: float = 0.0
    distortion_rate: float = 0.0
    is_election_history: bool = False


def draw_profile(
    random: Random,
    *,
    has_failover: bool,
    steps: int | None,
    focus: str | None = None,
    is_capped: bool = True,
) -> Profile:
    """Draw a random profile. `focus` names an action that gets a high, fixed weight."""
    secondaries = random.choice((2, 2, 2, 2, 3, 4) if has_failover else (1, 2, 2, 2, 2, 3))
    weights = ACTIONS | (FAILOVER_ACTIONS if has_failover else FIXED_MASTER_ACTIONS)
    actions = {
        name: weight * random.choice((0.3, 1.0, 1.0, 3.0))
        for name, weight in weights.items()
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
        has_failover=has_failover,
        secondaries=secondaries,
        spares=random.randint(0, NODES_MAX - 1 - secondaries) if "add a node" in actions else 0,
        waits_for_all_founders=has_failover and random.random() < 0.7,
        starts_after_bootstrap=has_failover and random.random() < 0.8,
        election_timeouts_s=(1.0, 1.6, 8.0) if has_failover and random.random() < 0.1 else (1.6,),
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
        tick=random.choice(TICK_RANGES[gap[1] > LONG_GAP : 2 if has_failover else 3]),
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
        evicts_cache=True,
        key_window=random.choice((3, 8, 30, 100_000, 100_000)),
        window=random.choice((1, 1000, 100_000)),
        drift=random.choice((0, 0, 10)),
        is_capped=is_capped,
    )


def focus_on_elections(random: Random, profile: Profile) -> Profile:
    """Return a variant of `profile` with many close elections, and few faults of the disks."""
    losses = {name: weight for name, weight in ELECTION_LOSSES.items() if name in profile.actions}
    weights = ELECTION_ACTIONS | (losses if random.random() < 0.4 else {})
    if not profile.is_capped:
        weights |= UNCAPPED_ELECTION_LOSSES
    return replace(
        profile,
        spares=min(random.choice((1, 1, 2)), NODES_MAX - 1 - profile.secondaries),
        starts_after_bootstrap=random.random() < 0.8,
        election_timeouts_s=(1.6, 4.0) if random.random() < 0.15 else (1.6,),
        steps=random.randint(*STEPS_LONG),
        actions={name: weight * random.choice((0.5, 1.0, 2.0)) for name, weight in weights.items()},
        gap=(0, random.choice((500, 3000))),
        tick=TICK_RANGES[1],
        restart=(10, random.choice((300, seconds(1.0)))),
        segment_bytes_max=random.choice((700, 1500)),
        is_election_history=True,
        targeted_fault_rates=_draw_fault_rates(random),
        replay_rate=random.choice((0.0, 0.5, 0.5)),
        distortion_rate=0.0 if profile.is_capped else random.choice((0.0, 0.5)),
    )


def focus_on_recovery(random: Random, profile: Profile) -> Profile:
    """Return a variant of `profile` in which a single voter often loses entries or is replaced."""
    omitted = random.choice(("promote any node", "lose the first membership"))
    weights = [(name, weight) for name, weight in RECOVERY_ACTIONS.items() if name != omitted]
    return replace(
        profile,
        spares=0,
        starts_after_bootstrap=False,
        steps=random.randint(*STEPS_LONG),
        actions={name: weight * random.choice((0.5, 1.0, 2.0)) for name, weight in weights},
        gap=(0, random.choice((500, 3000))),
        tick=TICK_RANGES[1],
        restart=(10, random.choice((300, seconds(1.0)))),
        targeted_fault_rates=_draw_fault_rates(random),
    )


def _draw_fault_rates(random: Random) -> dict[str, float]:
    return {name: rate * random.choice((0.0, 0.25, 1.0)) for name, rate in FAULT_TRIGGERS.items()}


def quiet_profile(*, has_failover: bool) -> Profile:
    """Return a profile for scripted scenarios: three nodes, short delays and no random actions."""
    return replace(
        draw_profile(Random(0), has_failover=has_failover, steps=0),
        secondaries=2,
        spares=0,
        waits_for_all_founders=has_failover,
        election_timeouts_s=(1.6,),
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
        delays=(0.0, 0.0),
        evicts_cache=False,
        key_window=100_000,
        window=100_000,
        drift=0,
    )
