"""The one check at the end of every drill."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from replog.tools.history.checker import check_history
from replog.tools.history.findings import summarize_findings
from replog.tools.history.records import AppendRecord, DiskRecord, HistoryRecord, NodesRecord
from tests.drills.machines import Machine, Output
from tests.drills.programs import QUIET_TOPIC, Marker, Sent, read_log
from tests.support.old_log import OldLog
from tests.support.waiting import DEADLINE_S, wait_until

if TYPE_CHECKING:
    from tests.drills.system import System


@dataclass(slots=True)
class Ledger:
    """What a drill has learnt about the log.

    Attributes:
        sent: The operator's own appends.
        entries: The committed messages that were seen, by id. They stand in for trimmed entries.
        losable: The messages that a procedure is documented to lose.
        unconfirmed: The messages that the survivor of a loss had, but did not know to be committed.
            They may get a second webhook id.
        erased_ids: The entries that must now be the placeholder. `entries` keeps their old text.
        old_log: The entries with which the drill started.
        archives: The backups that are no longer extended, but were kept.
        allowed_findings: Parts of the texts that `doctor` may still print at the end.
    """

    sent: list[Sent] = field(default_factory=list)
    markers: list[Marker] = field(default_factory=list)
    entries: dict[int, str] = field(default_factory=dict)
    losable: set[str] = field(default_factory=set)
    unconfirmed: set[str] = field(default_factory=set)
    erased_ids: set[int] = field(default_factory=set)
    old_log: OldLog | None = None
    archives: list[str] = field(default_factory=list)
    allowed_findings: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, old_log: OldLog) -> Ledger:
        now = time.monotonic()
        sent = [Sent(entry.message, now, now, entry.id) for entry in old_log]
        return cls(sent, entries={one.id: one.message for one in sent}, old_log=old_log)

    def observe(self, entries: Mapping[int, str]) -> None:
        for id_, message in entries.items():
            earlier = self.entries.setdefault(id_, message)
            if id_ in self.erased_ids:
                earlier = '{"erased":true}'
            assert earlier == message, f"entry {id_} was {earlier[:60]!r}, and is {message[:60]!r}"

    def accept_loss(self, surviving: Mapping[int, str], at_risk: set[str]) -> None:
        last_id = max(surviving)
        self.entries = {id_: text for id_, text in self.entries.items() if id_ <= last_id}
        self.observe(surviving)
        self.losable |= at_risk - set(self.entries.values())

    def final_log(self, stored: Mapping[int, str]) -> list[str]:
        """Return all messages from id 1 on, given the entries on the nodes' disks."""
        self.observe(stored)
        last_id = max(stored)
        assert max(self.entries) == last_id, f"the entries after {last_id} are lost"
        unseen = set(range(1, last_id + 1)) - self.entries.keys()
        assert not unseen, f"entry {min(unseen)} was trimmed before `wait_working` saw it"
        return [self.entries[id_] for id_ in range(1, last_id + 1)]


def check_system(system: System) -> None:
    """Assert that the drill followed the manual, and that the system has recovered."""
    assert system.procedures, "the drill followed no procedure"
    for procedure in system.procedures:
        assert not procedure.skipped, f"{procedure.title}: skipped steps {procedure.skipped}"
    system.wait_caught_up()
    system.wait_working()
    _check_doctor(system)
    _check_oldest_key(system)
    _stop_programs(system)
    nodes = system.nodes
    wait_until(lambda: _have_identical_segments(nodes), "all nodes have identical segments")
    _check_backups(system)

    ledger = system.ledger
    log = ledger.final_log(read_log(nodes[0].data))
    appends = [sent for program in (*system.producers, system.relay) for sent in program.sent]
    check_appends([*appends, *ledger.sent], log, ledger.losable)
    check_rows([sent.message for sent in system.relay.sent], log, ledger.losable)
    if system.consumer in system.programs:
        first_id = ledger.old_log.first_id
        check_deliveries(system.consumer.deliveries, log, ledger, first_id)
    if system.subscriber in system.programs:
        check_subscription(system.subscriber.received(), ledger, log)


def _check_doctor(system: System) -> None:
    """Wait until `doctor` finds nothing unexpected, and knows exactly the running nodes.

    The producers still run, so a secondary may be behind at each attempt. They have retried the
    appends that a node refused during the drill, which `doctor` lists for an hour.
    """
    outputs: list[Output] = []
    allowed = ["entry behind", "entries behind", "has refused", "append attempt"]
    allowed += system.ledger.allowed_findings

    def is_clean() -> bool:
        outputs.append(system.workstation.attempt("replog doctor --json"))
        return outputs[-1].status == 0 and all(
            any(part in finding["text"] for part in allowed)
            for finding in json.loads(outputs[-1].stdout)["findings"]
        )

    wait_until(is_clean, "doctor is clean", explain=lambda: str(outputs[-1]), poll_interval_s=0.5)
    examined = {node["url"] for node in json.loads(outputs[-1].stdout)["nodes"]}
    assert examined == {machine.url for machine in system.nodes}


def _check_oldest_key(system: System) -> None:
    """Resend the old log's last entry or, if the drill has trimmed it, the oldest marker."""
    ledger, first_id = system.ledger, system.health(system.master())["first_id"]
    entry = ledger.old_log.entry(ledger.old_log.entries)
    if entry.id >= first_id:
        key, topic = entry.key, entry.topic
    else:
        surviving = (one for one in ledger.markers if one.message not in ledger.losable)
        entry = next(one for one in surviving if one.id >= first_id)
        key, topic = entry.message.split()[1], QUIET_TOPIC
    with system.client() as client:
        stored = client.append(entry.message, key=key, topic=topic, timeout=DEADLINE_S)
    assert (stored.id, stored.is_replayed) == (entry.id, True), "an idempotency key is lost"


def _check_backups(system: System) -> None:
    """Assert that the backup agrees with the nodes, and that the trimmed history still exists."""

    def verify(*locations: object) -> range:
        names = {f"LOCATION{number}": one for number, one in enumerate(locations)}
        output = system.workstation.run(f"replog verify --json {' '.join(names)}", **names)
        report = json.loads(output.splitlines()[0])
        return range(report["first_id"], report["head"]["last_id"] + 1)

    current = verify(system.backup.location, *(machine.data for machine in system.nodes))
    lost = set(range(1, current.start)).difference(*map(verify, system.ledger.archives))
    assert not lost, f"no backup has the entries {min(lost)} to {max(lost)}"


def _stop_programs(system: System) -> None:
    """Stop the producers, let the other programs finish their work, and stop them too."""
    system.relay.stop_application()
    for producer in system.producers:
        producer.stop()
    if system.relay in system.programs:
        wait_until(lambda: not system.relay.rows(), "the outbox is empty")
    readers = [one for one in (system.consumer, system.subscriber) if one in system.programs]
    system.wait_working(only=readers)
    for program in system.programs:
        assert program.exit_text() is None, f"{program.name} has exited"
        program.stop()


def _have_identical_segments(nodes: Sequence[Machine]) -> bool:
    try:
        logs = [
            {path.name: path.read_bytes() for path in machine.data.glob("segments/*")}
            for machine in nodes
        ]
    except FileNotFoundError:  # A trim is in progress.
        return False
    return all(log == logs[0] for log in logs)


def check_appends(appends: Sequence[Sent], log: list[str], losable: set[str]) -> None:
    """Assert that the history checker finds nothing lost, doubled, invented or out of order."""

    def records() -> Iterator[HistoryRecord]:
        now = time.monotonic()
        yield NodesRecord(["cluster"])
        for sent in appends:
            attempt = {"client": 0, "invoked": sent.invoked, "messages": [sent.message], "w": 1}
            if sent.id is None or sent.message in losable:
                yield AppendRecord(**attempt, outcome="unknown", given_up=now)
            else:
                yield AppendRecord(
                    **attempt, outcome="ok", returned=sent.returned, first_id=sent.id
                )
        yield DiskRecord(now, "end", "cluster", log)

    findings = check_history(map(msgspec.json.encode, records())).findings
    assert not findings, "\n".join(summarize_findings(findings, 5))


def check_rows(rows: Sequence[str], log: Sequence[str], losable: set[str]) -> None:
    """Assert that the outbox's rows are in the log, in order. Their ids are not known."""
    required = [row for row in rows if row not in losable]
    wanted = set(required)
    assert [message for message in log if message in wanted] == required, "rows are lost or moved"


def check_deliveries(
    deliveries: Mapping[str, set[str]], log: Sequence[str], ledger: Ledger, first_id: int = 1
) -> None:
    """Assert that the receiver got every entry, and can drop duplicates by their `webhook-id`."""
    entries = dict(enumerate(log[first_id - 1 :], first_id))
    missed = [id_ for id_, message in entries.items() if message not in deliveries]
    assert not missed, f"the webhook consumer skipped the entries {missed}"
    kept = [message for message in entries.values() if message not in ledger.losable]
    confirmed = [message for message in kept if message not in ledger.unconfirmed]
    repeated = [deliveries[message] for message in confirmed if len(deliveries[message]) > 1]
    assert not repeated, f"entries arrived with two webhook ids: {repeated}"
    ids = [id_ for message in kept for id_ in deliveries[message]]
    assert len(set(ids)) == len(ids), "two entries arrived with one webhook id"


def check_subscription(received: Sequence[str], ledger: Ledger, log: Sequence[str]) -> None:
    """Assert that the subscriber got each marker since its first one, once and in order."""
    markers = [marker.message for marker in ledger.markers if marker.message in log]
    surviving = [message for message in received if message not in ledger.losable]
    assert surviving == markers[markers.index(surviving[0]) :]
