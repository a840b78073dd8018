"""A `ConsumerWorld` whose processes use `order_per_topic`, and checks of its promises."""

from __future__ import annotations

from collections import Counter

from replog.client.consumer.waiting import LIST_FULL_PREFIX, parse_waiting
from replog.client.wire import TransportFailure
from replog.core.consumers import FailedEntryAction, ResolveFailedEntry
from tests.core.harness.consumer_world import ConsumerWorld, Process


class OrderedProcess(Process):
    """A process that fails at the world's poison entries, and can be cut off from the cluster.

    Attributes:
        running_ids: the entries whose handlers are running.
        last_attempts: for each topic, the last entry under this lease, and whether it succeeded.
    """

    def __init__(self, world, name, **options):
        super().__init__(world, name, order_per_topic=True, **options)
        self.is_cut_off, self.running_ids, self.last_attempts = False, [], {}

    async def fetch(self, call):
        if self.is_cut_off:
            await self.pause(call.read_timeout_s)
            return TransportFailure(call.url, "no answer in time", may_have_arrived=False)
        if call.request.method == "POST":  # A new lease may repeat entries.
            self.last_attempts = {}
        return await super().fetch(call)

    async def handle(self, entry):
        world, attempts = self.world, self.last_attempts
        world.check_start(self, entry)
        self.running_ids.append(entry.id)
        await self.pause(world.random.choice((0, 0, 0.01, 0.1, 0.5, 2.0)))
        self.running_ids.remove(entry.id)
        has_failed = world.is_poison(entry.id) or world.random.random() < 0.1
        attempts[entry.topic] = entry.id, not has_failed
        if has_failed:
            raise ValueError("planted")
        world.handled.add(entry.id)


class OrderedWorld(ConsumerWorld):
    """Records violations instead of raising them, because the consumer catches a handler's errors.

    Attributes:
        violations: the first violation of each check: "skipped", "reordered" or "overlapped".
        repaired_id: the entries up to this id are not poison any more.
        excused: the entries that an operator has tried to dismiss or to skip.
        situations: how often the states arose that the histories are meant to reach.
    """

    def __init__(self, seed, **options):
        self.violations, self.repaired_id, self.excused = {}, 0, set()
        self.situations = Counter()
        super().__init__(seed, **options)

    def run_process(self, handle=None, **options):
        self.processes.append(OrderedProcess(self, f"p{len(self.processes)}", **options))
        self.processes[-1].begin()
        return self.processes[-1]

    def is_poison(self, entry_id):
        return entry_id % 5 == 0 and entry_id > self.repaired_id

    def dismiss(self, entry_id):
        self.excused.add(entry_id)
        self.situations["dismissal"] += 1
        self.send_as_operator(ResolveFailedEntry(entry_id, FailedEntryAction.DISMISS))

    def reset_offset(self, id):
        listed = self.consumer.failed.keys() if self.consumer else set()
        self.excused |= set(range(self.handled_id + 1, id + 1)) - listed
        self.situations["reset with a list"] += bool(listed)
        super().reset_offset(id)

    def unfinished_ids(self, last_id):
        return set(range(1, last_id + 1)) - self.handled - self.excused

    def check_start(self, process, entry):
        if entry.topic is None:
            return
        running = [one for each in self.alive for one in each.running_ids]
        if others := [one for one in running if self.topics.get(one) == entry.topic]:
            self.violations.setdefault("overlapped", f"{entry.id} began beside {others}")
        unfinished = self.unfinished_ids(entry.id - 1)
        if older := [one for one in unfinished if self.topics.get(one) == entry.topic]:
            self.violations.setdefault("reordered", f"{entry.id} began before {older}")
        # The check above cannot judge a replay, in which every entry was already processed once.
        last_id, has_succeeded = process.last_attempts.get(entry.topic, (0, True))
        is_settled = has_succeeded or last_id in self.excused
        if entry.id < last_id or (entry.id > last_id and not is_settled):
            self.violations.setdefault("reordered", f"{entry.id} followed {last_id}")

    def check_offset(self, one):
        if skipped := self.unfinished_ids(one.handled_id) - one.failed.keys():
            self.violations.setdefault("skipped", f"{skipped} is neither processed nor in {one}")
        self.situations["waiting"] += any(map(parse_waiting, one.failed.values()))
        self.situations["full list"] += bool(one.stuck and LIST_FULL_PREFIX in one.stuck.error)
