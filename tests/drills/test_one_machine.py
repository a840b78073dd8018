"""The deployment guide's single machine: its recovery, and its growth to three."""

import shutil

from tests.drills import recovery
from tests.drills.machines import NODE_SERVICE
from tests.drills.rolling import update_clients
from tests.drills.system import System
from tests.support.prerequisites import MOUNTS
from tests.support.skips import require


def test_restore_on_a_new_machine(tmp_path):
    """The programs keep connecting to the new machine, and `join` must not take them for nodes."""
    with System(tmp_path, failover=False, is_single=True) as system:
        recovery.replace_all_machines(system, recovery.copy_backup_off_site(system))
        system.backup.start()


def test_restore_on_a_mounted_disk_keeps_the_old_log_there(tmp_path):
    require(MOUNTS)
    with System(tmp_path, failover=False, is_single=True, disk_size="32m") as system:
        backup = recovery.copy_backup_off_site(system)
        system.conditional_writer.stop()
        recovery.restore(system, backup)
        recovery.resume_after_loss(system)
        system.a.run("replog verify /var/lib/replog/.old-*")


def test_grow_to_three_machines_and_replace_the_first(tmp_path):
    with System(tmp_path, failover=False, is_single=True) as system:
        a, workstation = system.a, system.workstation
        system.fill_segments(2)
        workstation.run("cp cluster.secret old.secret")
        steps = system.procedure("maintenance.md", "Grow from one machine to three")
        steps.run(1)
        system.has_failover = True
        for machine in (system.b, system.c):
            system.configure(machine)
            steps.run(2, on=machine)
        steps.run(3, on=a)
        assert workstation.run("replog members").split().count("voter") == 3
        assert len(a.systemd.runs[NODE_SERVICE]) == 2
        system.procedure("secrets.md", "`cluster.secret` is lost or outdated").run(1)
        update_clients(system, system.nodes)

        log_id = system.health(a)["log_id"]
        a.lose_disk()
        recovery.replace_disk(system, a)
        assert system.health(a)["log_id"] == log_id

        system.backup.stop()
        backup_disk = shutil.move(system.backup.directory, workstation.path("/mnt/backup"))
        a.destroy()
        system.wait_working(only=system.applications)
        refused = workstation.attempt("ssh root@a.example replog join a.example <old.secret")
        assert "add --new" in refused.stderr, refused
        assert not a.config.exists()
        recovery.replace_machine(system, a)
        shutil.move(backup_disk, system.backup.directory)
        system.backup.install()
        system.backup.start()
