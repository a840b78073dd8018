"""The simulated network orders messages within a connection but not across connections."""

from __future__ import annotations

from random import Random

from replog.core.events import LinkId, PeerIndex
from replog.core.messages import Heartbeat, Message
from replog.core.types import Epoch
from tests.simulator.clock import Clock, seconds
from tests.simulator.network import Endpoint, Network


class RecordingHost:
    """A network station that records what it receives."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.process: int | None = 1
        self.ends: list[Endpoint] = []
        self.received: list[float] = []
        self.close_reasons: list[str] = []
        self.late: list[float] = []

    def link_opened(self, end: Endpoint, peer_index: PeerIndex | None) -> LinkId:
        self.ends.append(end)
        return LinkId(len(self.ends))

    def link_closed(self, end: Endpoint, reason: str) -> None:
        self.close_reasons.append(reason)

    def message_received(self, end: Endpoint, message: Message) -> None:
        assert isinstance(message, Heartbeat)
        (self.received if end.is_open else self.late).append(message.delay_s)

    def dial_failed(self, peer_index: PeerIndex, reason: str) -> None:
        self.close_reasons.append(reason)


class Pair:
    """Two hosts, one dialling the other."""

    def __init__(self, seed: int) -> None:
        self.clock = Clock()
        self.network = Network(self.clock, Random(seed))
        self.master, self.secondary = RecordingHost("m"), RecordingHost("s")

    def dial(self) -> None:
        self.network.dial(self.master, lambda: self.secondary, PeerIndex(0))

    def settle(self, within: int = seconds(10.0)) -> None:
        until = self.clock.now + within
        self.clock.run_until(until)

    def send(self, count: int) -> None:
        for number in range(count):
            self.network.send(self.master.ends[-1], Heartbeat(Epoch(1), float(number)))


def test_messages_of_a_connection_arrive_once_and_in_order() -> None:
    for seed in range(20):
        pair = Pair(seed)
        pair.dial()
        pair.settle()
        pair.send(10)
        pair.settle()
        assert pair.secondary.received == [float(number) for number in range(10)]


def test_cut_drops_a_suffix_of_the_messages_in_flight_and_notifies_both_ends() -> None:
    lost = 0
    for seed in range(20):
        pair = Pair(seed)
        pair.dial()
        pair.settle()
        pair.send(10)
        assert pair.network.cut(pair.master, pair.secondary)
        pair.settle()
        arrived = pair.secondary.received + pair.secondary.late
        assert arrived == [float(number) for number in range(len(arrived))]
        assert pair.master.close_reasons == pair.secondary.close_reasons == ["connection reset"]
        lost += 10 - len(arrived)
    assert lost > 0


def test_messages_may_arrive_after_their_connection_is_closed() -> None:
    late = 0
    for seed in range(20):
        pair = Pair(seed)
        pair.dial()
        pair.settle()
        pair.send(10)
        pair.network.cut(pair.master, pair.secondary)
        pair.settle()
        late += len(pair.secondary.late)
    assert late > 0


def test_pause_silently_holds_all_messages_in_one_direction() -> None:
    pair = Pair(1)
    pair.dial()
    pair.settle()
    pair.network.pause("m", "s")
    pair.send(3)
    pair.network.send(pair.secondary.ends[0], Heartbeat(Epoch(1), 7.0))
    pair.settle()
    assert (pair.secondary.received, pair.master.received) == ([], [7.0])
    assert (pair.master.close_reasons, pair.secondary.close_reasons) == ([], [])
    pair.network.resume()
    pair.settle()
    assert pair.secondary.received == [0.0, 1.0, 2.0]


def test_a_dial_is_refused_by_a_node_that_is_down_and_unanswered_behind_a_pause() -> None:
    pair = Pair(1)
    pair.secondary.process = None
    pair.dial()
    pair.settle()
    pair.network.pause("s", "m")
    pair.secondary.process = 2
    pair.dial()
    pair.settle(within=seconds(1.0))
    assert pair.master.close_reasons == ["refused"]
    pair.settle()
    assert pair.master.close_reasons == ["refused", "no answer"]


def test_close_notifies_both_ends_after_earlier_messages_are_delivered() -> None:
    pair = Pair(1)
    pair.dial()
    pair.settle()
    pair.send(3)
    pair.network.close(pair.master.ends[0], "enough")
    pair.send(3)
    pair.settle()
    assert pair.secondary.received == [0.0, 1.0, 2.0]
    assert pair.master.close_reasons == ["enough"]
    assert pair.secondary.close_reasons == ["closed by the peer: enough"]


def test_silent_machine_failure_is_detected_by_a_send_after_its_restart() -> None:
    pair = Pair(1)
    pair.dial()
    pair.settle()
    pair.secondary.process = None
    pair.network.process_ended(pair.secondary, silently=True)
    pair.send(1)
    pair.settle()
    assert pair.master.close_reasons == []
    pair.secondary.process = 2
    pair.send(1)
    pair.settle()
    assert pair.master.close_reasons == ["connection reset"]
    assert pair.secondary.received == []
