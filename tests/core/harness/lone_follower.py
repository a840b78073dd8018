"""A harness for a single follower, with helpers that pick out its effects."""

from __future__ import annotations

from msgspec.structs import replace

from replog import __version__
from replog.core import effects as do
from replog.core import events as ev
from replog.core.events import LinkId, RequestId
from replog.core.follower.follower import Follower
from replog.core.messages import (
    CommitUpdate,
    Damage,
    Heartbeat,
    Message,
    ReadIndexResponse,
    StreamStart,
    Welcome,
)
from replog.core.repair import LogRepair
from replog.core.state import RaftState
from replog.core.types import GENESIS, EntryId, Epoch, LogId, NodeId, Tick
from tests.core.harness.disk import Batch, chain, frame

LINK = LinkId(1)
WELCOME = Welcome(
    LogId("log"), NodeId("m"), Epoch(1), "http://m", ("http://m",), release=__version__
)
LOG = chain(GENESIS, 1, "a", "b", "c", "d")


class FollowerHarness:
    """Feeds events to one `Follower` and returns its effects."""

    def __init__(
        self, held: int = 0, *, commit_id: int = 0, damage: tuple[Damage, ...] = ()
    ) -> None:
        head = LOG[held - 1].head if held else GENESIS
        state = RaftState(
            node_id=NodeId("s"),
            log_id=LogId("log") if held else None,
            epoch=Epoch(1) if held else Epoch(0),
            epoch_owner=NodeId("m") if held else None,
            now=Tick(0),
            durable_head=head,
            commit_index=EntryId(commit_id),
            applied_id=min(EntryId(commit_id), head.last_id),
            repair=LogRepair(damage),
        )
        self.core = Follower(state, delay=Tick(0))
        self.core.start()

    def step(self, *events: ev.Event) -> list[do.Effect]:
        return [effect for event in events for effect in self.core.step(event)]

    def receive(self, *messages: Message, link: LinkId = LINK) -> list[do.Effect]:
        return self.step(*(ev.Received(link, message) for message in messages))

    def stream(self, *, welcome: Welcome = WELCOME, link: LinkId = LINK) -> None:
        self.step(ev.LinkOpened(link))
        self.receive(welcome, link=link)
        self.step(ev.EpochStored(welcome.epoch))
        self.receive(StreamStart(self.core.state.durable_head), link=link)

    def store(self, *batches: Batch, committed: int = 0) -> list[do.Effect]:
        """Receive and persist `batches`, and return the effects of the last write."""
        commit_update = EntryId(committed)
        self.receive(*(frame([batch], committed=commit_update) for batch in batches))
        effects: list[do.Effect] = []
        while storing := self.core.state.receive_buffer.persisting:
            effects = self.step(ev.Persisted(storing[-1].head))
        return effects


def sent(effects: list[do.Effect]) -> list[Message]:
    return [effect.message for effect in effects if isinstance(effect, do.Send)]


def log_lines(effects: list[do.Effect]) -> list[str]:
    return [effect.text for effect in effects if isinstance(effect, do.LogMessage)]


def is_closed(effects: list[do.Effect]) -> bool:
    return any(isinstance(effect, do.CloseLink) for effect in effects)


def persists(effects: list[do.Effect]) -> list[do.PersistBatches]:
    return [effect for effect in effects if isinstance(effect, do.PersistBatches)]


def answers(effects: list[do.Effect]) -> list[do.AnswerRead]:
    """Return the read responses, with their lag removed."""
    return [replace(effect, lag=None) for effect in effects if isinstance(effect, do.AnswerRead)]


def damage(first: int, last: int | None) -> Damage:
    before = LOG[first - 2].head if first > 1 else GENESIS
    end = None if last is None else EntryId(last)
    return Damage(before, end, "1.ndjson", 7, "bad hash", EntryId(last or 4))


ONE, TWO, THREE = RequestId(1), RequestId(2), RequestId(3)


def read_responses(effects: list[do.Effect]) -> list[do.AnswerRead]:
    return [effect for effect in effects if isinstance(effect, do.AnswerRead)]


def streaming_follower(stored: int, *, committed: int, now: int = 0) -> FollowerHarness:
    """Return a streaming follower that has stored `stored` entries."""
    follower = FollowerHarness()
    follower.step(ev.Ticked(Tick(now)))
    follower.stream()
    if stored:
        follower.store(*LOG[:stored], committed=committed)
    return follower


def commit_update(committed: int) -> CommitUpdate:
    return CommitUpdate(Epoch(1), EntryId(committed))


def read_index(number: int, committed: int | None) -> ReadIndexResponse:
    return ReadIndexResponse(Epoch(1), number, None if committed is None else EntryId(committed))


def lag_of(follower: FollowerHarness) -> Tick | None:
    return follower.core.reads.lag


def leader_heartbeat(committed: int, at: int) -> Heartbeat:
    """Return a leader's heartbeat that echoes the follower's tick `at`."""
    return Heartbeat(Epoch(1), committed_id=EntryId(committed), follower_tick=Tick(at))
