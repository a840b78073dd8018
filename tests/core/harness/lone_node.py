"""One real core with an in-memory disk, for tests that play all the other nodes themselves.

The node is `b`. Its links are named "to a" (outbound) and "from a" (inbound). Every random timeout
takes its minimum, so a test can assert the tick at which something happens.
"""

from __future__ import annotations

from msgspec.structs import replace

from replog import __version__
from replog.core import effects as do
from replog.core import events as ev
from replog.core.leader.single_voter.startup import SingleVoterOptions
from replog.core.membership import Member, Members
from replog.core.messages import (
    FORMAT_VERSION,
    Acknowledgement,
    Hello,
    LeaderCheck,
    LeaderCheckAck,
    LogReport,
    ProbeResponse,
    StreamStart,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from replog.core.types import GENESIS, LogRecency
from tests.core.harness.disk import Disk, chain, make_batch
from tests.core.harness.raft_node import Node

AHEAD = LogRecency(1, 9, 9)
"""The recency of a candidate whose log is more up to date than that of a new `LoneNode`."""
BEHIND = LogRecency(1, 1, 1)


def membership(voters: str, non_voters: str = "", *, number: int = 1) -> Members:
    names = sorted(voters + non_voters)
    return Members(number, tuple(Member(name, name, name, name in voters) for name in names))


def changed_to(members: Members | None) -> ev.MembersChanged:
    """Return the event for a stored record that changes the members."""
    return ev.MembersChanged(members, members.sequence_number if members else 0)


def hello(name: str, **fields) -> Hello:
    return replace(Hello(FORMAT_VERSION, name, "log", 0, None, 0.0, release=__version__), **fields)


def welcome(name: str = "a", epoch: int = 1, **fields) -> Welcome:
    return replace(Welcome("log", name, epoch, name, (), release=__version__), **fields)


class Effects(list):
    """What a node did, in order."""

    def __add__(self, other: Effects) -> Effects:
        return Effects((*self, *other))

    def of(self, kind: type) -> list:
        """Return the effects of this type, or the sent messages of this type."""
        found = (one.message if isinstance(one, do.Send) else one for one in self)
        return [one for one in found if isinstance(one, kind)]

    @property
    def outcomes(self) -> list:
        """The outcomes of the appends and consumer commands that were answered."""
        return [answer.outcome for answer in self.of(do.AnswerAppend | do.AnswerConsumer)]

    @property
    def memberships(self) -> list[Members]:
        """The membership records that were appended."""
        return [batch.members for batch in self.of(do.Persist) if batch.members]

    def receivers(self, kind: type) -> str:
        """Return the names of the nodes that were sent a message of this type."""
        sends = (one for one in self if isinstance(one, do.Send))
        return "".join(send.link[-1] for send in sends if isinstance(send.message, kind))


class LoneNode(Node):
    """A node whose log has a membership, unless `voters` is empty, and two committed entries.

    Each action completes the disk's writes and reads, unless they hang, and returns the effects.

    Attributes:
        history: all effects of the current process.
    """

    is_disk_hung = are_reads_hung = False

    def __init__(self, voters: str = "abc", non_voters: str = "", **disk_fields) -> None:
        log = [make_batch(GENESIS, 1, members=membership(voters, non_voters))] if voters else []
        log += chain(log[-1].head if log else GENESIS, 1, "one", "two")
        fields = {"log": log, "epoch": 1, "owner": "a", "log_id": "log", "committed": 2}
        disk = Disk("b", **fields | disk_fields)
        super().__init__("b", is_initial_leader=False, seed_urls=(), disk=disk)
        self.history = Effects()

    def _do(self, effect: do.Effect) -> None:
        self.history.append(effect)
        super()._do(effect)

    # --- any role -------------------------------------------------------------------------

    def boot(self, *, connects: str | None = None, **settings) -> LoneNode:
        """Start a process, and connect it to the nodes in `connects`, or to all that it dials."""
        self.end()
        self.history.clear()
        self.start(min, **settings)
        self.deliver()
        self.connect(self._dialled_names if connects is None else connects)
        return self

    @property
    def _dialled_names(self) -> str:
        return "".join(remote.peer_url for remote in self.core.remotes if not remote.is_removed)

    def deliver(self, *events: ev.Event) -> Effects:
        start = len(self.history)
        self._run_disk()
        for event in events:
            self.step(event)
            self._run_disk()
        return self._since(start)

    def _since(self, start: int) -> Effects:
        return Effects(self.history[start:])

    def _run_disk(self) -> None:
        while True:
            if self.read_jobs and not self.are_reads_hung:
                for result in self.look(self.read_jobs.popleft()):
                    (self.history.append if isinstance(result, do.Send) else self.step)(result)
            elif self.jobs and not self.is_disk_hung:
                self.work()
            else:
                return

    def resume_disk(self) -> Effects:
        self.is_disk_hung = self.are_reads_hung = False
        return self.deliver()

    def finish_write(self) -> Effects:
        """Complete only the write at which the disk hangs."""
        start = len(self.history)
        self.work()  # It is written,
        self.work()  # and then synced.
        return self._since(start) + self.deliver()

    def refuse_write(self, **fields) -> Effects:
        """Fail the write at which the disk hangs."""
        self.jobs.popleft()
        return self.deliver(ev.PersistRefused("refused", **fields))

    def find_damage(self, first_id: int, last_id: int | None) -> Effects:
        self.disk.corrupt(first_id, last_id)
        return self.deliver(self.disk.damage_report())

    def tick(self, count: int = 1) -> Effects:
        return self.deliver(*(ev.Ticked(self.core.now + step + 1) for step in range(count)))

    def ticks_until(self, kind: type, *, limit: int = 400) -> int | None:
        """Advance the clock until an effect or message of this type; None if none comes."""
        return next((count for count in range(1, limit + 1) if self.tick().of(kind)), None)

    def open_link(self, name: str) -> Effects:
        index = [dial.index for dial in self.history.of(do.Dial) if dial.url == name][-1]
        return self.deliver(ev.LinkOpened(f"to {name}", index))

    def connect(self, names: str, **hello_fields) -> Effects:
        start = len(self.history)
        for name in names:
            self.open_link(name)
            self.reply(name, hello(name, **hello_fields))
        return self._since(start)

    def reply(self, names: str, message) -> Effects:
        """Deliver a message on the outbound link to each of these nodes."""
        return self.deliver(*(ev.Received(f"to {name}", message) for name in names))

    def receive(self, name: str, *messages) -> Effects:
        """Deliver messages on the inbound link from this node."""
        return self.deliver(*(ev.Received(f"from {name}", message) for message in messages))

    # --- follower -------------------------------------------------------------------------

    def greet(self, message: Welcome) -> Effects:
        """Open an inbound link from a leader, and deliver its `Welcome`."""
        self.deliver(ev.LinkOpened(f"from {message.node_id}"))
        return self.receive(message.node_id, message)

    def follow(self, name: str = "a", epoch: int = 1, **welcome_fields) -> LoneNode:
        self.greet(welcome(name, epoch, **welcome_fields))
        self.receive(name, StreamStart(self.core.state.intact_head))
        return self

    def ask_for_vote(
        self, name: str, epoch: int, recency: LogRecency = AHEAD, *, is_pre_vote=False, **fields
    ) -> list[bool]:
        """Return whether each response that the request causes is a granted vote."""
        effects = self.receive(name, VoteRequest(epoch, name, recency, is_pre_vote, **fields))
        return [vote.is_granted for vote in effects.of(VoteResponse)]

    # --- candidate and leader -------------------------------------------------------------

    def vote(self, names: str, **fields) -> Effects:
        """Let these nodes grant the latest vote request, unless `fields` say otherwise."""
        request, voters = self.history.of(VoteRequest)[-1], tuple(sorted(self.core.voters))
        granted = VoteResponse(request.epoch, request.is_pre_vote, True, 1, False, voters)
        return self.reply(names, replace(granted, **fields))

    @property
    def _connected_names(self) -> str:
        return "".join(remote.peer_url for remote in self.core.remotes if remote.hello)

    def campaign(self) -> LoneNode:
        """Wait for the pre-vote, and win it."""
        assert self.ticks_until(VoteRequest)
        self.vote(self._connected_names)
        return self

    def elect(self) -> LoneNode:
        self.campaign().vote(self._connected_names)
        return self

    def lead(self) -> LoneNode:
        """Win an election. Every connected node then has the whole log, and confirms the leader."""
        self.elect().report(self._connected_names)
        self.confirm(self._connected_names)
        return self

    def report(self, names: str, head=None, **fields) -> Effects:
        return self.reply(names, LogReport(head or self.disk.head, 0, **fields))

    def report_longer_log(self, name: str) -> Effects:
        """Let a follower show that it has this node's whole log and one more entry."""
        own = self.disk.head
        longer = make_batch(own, own.epoch, "extra").head
        self.report(name, longer)
        return self.reply(name, ProbeResponse(own.last_id, own, longer))

    def acknowledge(self, names: str, **fields) -> Effects:
        return self.reply(names, Acknowledgement(self.disk.head, **fields))

    def confirm(self, names: str, *, reaches: str = "abc") -> Effects:
        """Let these nodes confirm the latest leader check, and say which nodes they reach."""
        check = self.history.of(LeaderCheck)[-1]
        return self.reply(names, LeaderCheckAck(check.epoch, check.round_number, tuple(reaches)))

    def append(self, request: int = 1, **fields) -> Effects:
        return self.deliver(ev.AppendRequested(request, (b"%d" % request,), **fields))

    def read(self, request: int = 1, **fields) -> Effects:
        return self.deliver(ev.ReadRequested(request, **fields))

    def command(self, command, request: int = 1) -> Effects:
        return self.deliver(ev.ConsumerRequested(request, "mailer", command))


def single_voter(seeds: str = "ac", *, disk: dict | None = None, **options) -> LoneNode:
    """Return a leader without a membership that has connected to its followers.

    `options` are those of `SingleVoterOptions`.
    """
    return LoneNode("", **{"owner": "b"} | (disk or {})).boot(
        is_initial_leader=True, seed_urls=tuple(seeds), single_voter=SingleVoterOptions(**options)
    )
