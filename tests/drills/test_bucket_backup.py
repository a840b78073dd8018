"""The recommended backup: its setup in deploy.md, a restore from its bucket, and its resumption."""

import pytest

from replog.testing import free_ports
from tests.drills.programs import Program, read_log
from tests.drills.system import System
from tests.support.seaweedfs import (
    ACCESS_KEY,
    SECRET_KEY,
    needs_seaweedfs,
    s3_environment,
    seaweedfs,
)

pytestmark = needs_seaweedfs

SERVICE = "replog-bucket-backup.service"
SETTINGS = 'keep_age = "30d"\nkeep_for = "backup:offsite"'
OLD, NEW = "s3://logs/orders", "s3://logs/orders-2"


@pytest.fixture
def endpoint(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3") / "server") as url:
        yield url


class BucketBackup(Program):
    """The service that the deployment guide sets up on `c`."""

    name = "bucket backup"

    def __init__(self, system, endpoint):
        super().__init__(system.c)
        self._system, self._endpoint = system, endpoint

    def install(self):
        drop_ins = self.machine.path(f"/etc/systemd/system/{SERVICE}.d")
        drop_ins.mkdir()
        (drop_ins / "port.conf").write_text(f"Environment=METRICS_PORT={free_ports(1)[0]}\n")
        self.machine.settings |= s3_environment(self._endpoint)
        values = {"ENDPOINT": self._endpoint, "KEY": ACCESS_KEY, "SECRET": SECRET_KEY}
        steps = self._system.procedure("deploy.md", "5. Start the backup on `c`")
        steps.run(1, on=self.machine, BUCKET=OLD, **values)

    def start(self):
        self.machine.systemd.systemctl("start", SERVICE)

    def stop(self):
        self.machine.systemd.systemctl("stop", SERVICE)

    def exit_text(self):
        return None if self.machine.systemd.is_active(SERVICE) else self.explain()

    def has_passed(self, marker):
        with self._system.client() as client:
            offsets = {each.name: each.handled_id for each in client.consumers()}
        return offsets.get("backup:offsite", 0) >= marker.id

    def explain(self):
        return self.machine.systemd.journal(SERVICE).read_text()[-1500:]


def test_lose_everything_and_restore_from_the_bucket(tmp_path, endpoint):
    with System(tmp_path, settings=SETTINGS) as system:
        backup = BucketBackup(system, endpoint)
        system.fill_segments(2)
        backup.install()
        system.programs.append(backup)
        marker = system.wait_working()
        for machine in system.nodes:
            machine.destroy()

        replacement = system.procedure("recovery.md", "Replace all machines")
        replacement.run(1)
        restore = system.procedure("recovery.md", "Restore a backup")
        for machine in system.nodes:
            machine.config.write_text(f"{machine.config.read_text()}{SETTINGS}\n")
            restore.run(1, on=machine)
        system.a.settings |= s3_environment(endpoint)
        restore.run(2, on=system.a, BACKUP=OLD)
        assert read_log(system.a.data)[marker.id] == marker.message
        system.accept_loss(system.a.data)
        restore.run(3, on=system.b)
        restore.run(3, on=system.c)
        restore.run(4, on=system.a)
        replacement.run(3)

        clients = (*system.applications, system.notary)
        for program in clients:
            program.wait_for_exit("This token is unknown")
        system.workstation.run("mv /var/lib/replog-notary /var/lib/replog-notary-old")
        system.create_tokens(*clients)
        backup.install()
        backup.wait_for_exit("belongs to the log .* start a new backup")
        system.procedure("backup.md", "Resume after a restore").run(1, on=system.c, BUCKET=NEW)
        system.backup.install()
        for program in system.programs:
            program.start()
        system.wait_working()
        system.a.run("replog verify BUCKET /var/lib/replog", BUCKET=NEW)
