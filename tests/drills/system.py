"""The deployed system that a drill acts on: a cluster, and the programs attached to it."""

from __future__ import annotations

import shutil
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Self

import replog
from tests.drills import programs
from tests.drills.cluster import DeployedCluster
from tests.drills.final_check import Ledger, check_system
from tests.drills.machines import Machine
from tests.drills.manual import Procedure, deployment_settings
from tests.drills.previous_deployment import PreviousDeployment
from tests.drills.programs import Marker, Program, Sent, read_log
from tests.support.old_log import OldLog
from tests.support.previous_release import extract_previous_release
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.waiting import DEADLINE_S, wait_until

SEGMENT_BYTES = 64 * 1024
"""As in `patches.small_segments`, which would patch this process if it were imported."""


class System(DeployedCluster):
    """The cluster of docs/operations/deploy.md on `a`, `b` and `c`, with eight busy programs.

    The log is three years old. The nodes have its last five weeks, and the backup has all of it.
    Entering the context waits until everything works. Leaving it runs the final check, unless
    the drill has already failed.

    Args:
        failover: If false, `a` is a fixed master.
        is_single: If true, `a` is the only node. It requires `failover=False`.
        disk_size: The size of a tmpfs for each node's data, such as "8m". It requires root.
        create_backup: Returns the backup program, if it is not the timer with a directory.
        deployment: Sets up the cluster in place of `replog init` and `replog join`.
        release: The earlier version that the machines have at first.
        release_on: The letters of the machines that have it, if not all do. A machine that
            replaces one of them has the current version.

    Attributes:
        backup_machine: With three nodes it is `c`, so that a drill can lose `a` but not the backup.
        programs: The programs that must be working at the end.
    """

    def __init__(
        self,
        directory: Path,
        *,
        failover: bool = True,
        is_single: bool = False,
        disk_size: str | None = None,
        create_backup: Callable[[System], Program] | None = None,
        deployment: PreviousDeployment | None = None,
        release: str | None = None,
        release_on: str | None = None,
    ) -> None:
        super().__init__(directory)
        self.has_failover = failover
        self.is_single = is_single
        self.backup_machine = self.a if is_single else self.c
        self._create_backup = create_backup
        self._deployment = deployment
        self._disk_size = disk_size
        self.disks: dict[Machine, SmallDisk] = {}
        if release is not None:
            self.site.releases[release] = extract_previous_release(release)
            names = [f"{letter}.example" for letter in release_on or ""] or self.site.machines
            for name in names:
                self.site.machines[name].installed_release.write_text(release)
        self.procedures: list[Procedure] = []
        self.programs: list[Program] = []
        self.ledger = Ledger.of(OldLog(entries=240, segments=60, first_id=233))
        if release_on is not None:  # The drill ends with two releases, which `doctor` reports.
            self.ledger.allowed_findings.append(f"runs version {release}")
        self._cleanup = ExitStack()

    @property
    def first_machines(self) -> list[Machine]:
        """The machines that `cluster.secret` names."""
        return [self.a] if self.is_single else [self.a, self.b, self.c]

    def __enter__(self) -> Self:
        try:
            for machine in self.first_machines if self._disk_size else ():
                disk = small_disk(machine.data, size=self._disk_size)
                self.disks[machine] = self._cleanup.enter_context(disk)
            self._cleanup.enter_context(self.site)
            self._create_programs()
            self._write_old_log()
            if self._deployment is None:
                self.deploy(self.first_machines[::-1])
                self.create_tokens(*self.applications, self.notary)
                self.backup.install()
            else:
                self._deployment.deploy(self)
                self.wait_caught_up()
            for program in self.programs:
                program.start()
            self.wait_working()
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._cleanup:
            try:
                if error is None:
                    check_system(self)
            except AssertionError as failure:
                error = failure
                raise
            finally:
                if error is not None:
                    error.add_note(self.explain())

    def _write_old_log(self) -> None:
        """Prepare each node's data for its first start, because `replog join` refuses old data."""
        nodes = self.first_machines
        prepared = {machine: self.site.directory / "old-log" / machine.name for machine in nodes}
        voters = [machine.url for machine in nodes if self.has_failover]
        self.ledger.old_log.write(*prepared.values(), voters=voters, backup=self.backup.directory)

        def install(machine: Machine) -> None:
            shutil.copytree(prepared[machine], machine.data, dirs_exist_ok=True)
            machine.data.chmod(0o750)
            if self._deployment is None:
                self.configure(machine)

        for machine in nodes:
            machine.systemd.before_next_start = partial(install, machine)

    def configure(self, machine: Machine) -> None:
        """Add the cluster's settings to the file that `replog join` wrote."""
        text = machine.config.read_text() + f"{deployment_settings(self.backup.track)}\n"
        machine.config.write_text(text if self.has_failover else text.replace('"new"', '"off"'))

    def _create_programs(self) -> None:
        self.writer = programs.Writer(self.workstation)
        self.conditional_writer = programs.ConditionalWriter(self.workstation)
        self.sender = programs.IngestionSender(self.workstation)
        self.relay = programs.OutboxRelay(self.workstation)
        self._cleanup.callback(self.relay.stop_application)
        self.consumer = programs.WebhookConsumer(self.workstation)
        self._cleanup.callback(self.consumer.close_receiver)
        self.subscriber = programs.Subscriber(self.workstation)
        self.notary = programs.Notary(self.workstation)
        self.backup = programs.Backup(self.backup_machine)
        if self._create_backup is not None:
            self.backup = self._create_backup(self)
        self.producers = (self.writer, self.conditional_writer, self.sender)
        self.applications = (*self.producers, self.relay, self.consumer, self.subscriber)
        self.programs = [*self.applications, self.notary, self.backup]
        for producer in self.producers:
            self._cleanup.callback(producer.stop)

    # --- acting -----------------------------------------------------------------------------

    def procedure(self, page: str, heading: str) -> Procedure:
        """Return a section of a page in docs/operations. The drill must run all of its steps."""
        self.procedures.append(Procedure(page, heading, self.workstation))
        return self.procedures[-1]

    def create_tokens(self, *owners: Program) -> None:
        """Write a new `NAME.env` for each program. It takes effect at the program's next start."""
        lines = (f"replog tokens create {one.name} {one.roles} >{one.name}.env" for one in owners)
        self.workstation.run("\n".join(lines))

    def make_master(self, machine: Machine) -> None:
        """Transfer the leadership. With failover, a stall can move it again at any time."""
        if self.master() is not machine:
            self.workstation.run(f"replog members lead https://{machine.name}:8000")

    def append(self, *, topic: str | None = None, size: int = 0) -> Sent:
        """Append an entry as the administrator, so that the final check knows it."""
        key = uuid.uuid4()
        sent = Sent(f"operator {key}".ljust(size, "."), time.monotonic())
        self.ledger.sent.append(sent)
        with self.client() as client:
            stored = client.append(sent.message, key=key, topic=topic, timeout=DEADLINE_S)
        assert not stored.is_pending, stored
        sent.returned, sent.id = time.monotonic(), stored.id
        return sent

    def fill_segments(self, count: int) -> int:
        """Append enough to seal `count` segments, and return the last id."""
        return max(self.append(size=SEGMENT_BYTES).id for _ in range(count + 1))

    def accept_loss(self, survivor: Path) -> None:
        """Declare that the procedure keeps only the entries in a data directory or backup.

        Call this while no append can succeed. Every entry in `survivor` must be in the final log,
        and so must everything that is sent later.
        """
        sent = [one for program in self.programs for one in program.sent] + self.ledger.sent
        # The relay still has the rows that it has not begun to send.
        at_risk = {one.message for one in sent} - self.relay.unsent_rows()
        self.ledger.accept_loss(read_log(survivor), at_risk)

    # --- observing --------------------------------------------------------------------------

    def wait_working(self, only: Sequence[Program] | None = None) -> Marker:
        """Append a marker, and wait until all programs have got past it. None may have exited.

        The entries up to the marker may be trimmed afterwards.
        """
        sent = self.append(topic=programs.QUIET_TOPIC)
        marker = Marker(sent.id, sent.message, sent.returned)
        self.ledger.markers.append(marker)

        def has_passed(program: Program) -> bool:
            assert program.exit_text() is None, f"{program.name} has exited"
            return program.has_passed(marker)

        for program in only or self.programs:
            wait_until(partial(has_passed, program), f"{program.name} works")
        self.observe_log()
        return marker

    def observe_log(self) -> None:
        """Add the log's entries to the ledger."""
        wait_until(self._try_to_observe_log, "the log is read without a trim in between")

    def _try_to_observe_log(self) -> bool:
        """Return False if retention overtakes the read."""
        with self.client() as client:
            try:
                for entry in client.read(level="master", timeout=DEADLINE_S):
                    self.ledger.observe({entry.id: entry.message})
            except replog.TrimmedError:
                return False
        return True

    def explain(self) -> str:
        parts = [super().explain()]
        parts += [f"--- {program.name}\n{program.explain()}" for program in self.programs]
        return "\n".join(parts)
