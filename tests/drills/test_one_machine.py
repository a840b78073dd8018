"""The deployment guide's single machine: its recovery, and its growth to three."""

import shutil
import socket

from replog.common.exit_codes import ExitCode
from replog.testing import free_ports
from tests.drills import recovery
from tests.drills.cluster import DeployedCluster
from tests.drills.machines import NODE_SERVICE
from tests.drills.manual import Procedure
from tests.drills.rolling import update_clients
from tests.drills.system import System
from tests.support.prerequisites import MOUNTS
from tests.support.skips import require

JOIN = "ssh root@a.example replog join a.example <cluster.secret"


def test_restore_on_a_new_machine(tmp_path):
    """The programs keep connecting to the new machine, and `join` must not take them for nodes."""
    with System(tmp_path, failover=False, is_single=True) as system:
        recovery.replace_all_machines(system, recovery.copy_backup_off_site(system))
        system.backup.start()


def repeat_init(workstation, refusal):
    """Follow a message of `join`. The drills have one directory, so the old files leave it."""
    assert "`replog init`" in refusal.stderr, refusal
    assert "in an empty directory" in refusal.stderr, refusal
    workstation.run("rm cluster.secret replog-ca.pem; replog init a.example")


def test_empty_disk_stops_the_node_and_its_backup_is_restored_at_a_new_address(tmp_path):
    with System(tmp_path, failover=False, is_single=True) as system:
        a, backup = system.a, recovery.copy_backup_off_site(system)
        for program in (*system.applications, system.notary):
            program.stop()
        a.lose_disk()
        a.run("systemctl restart replog")
        assert a.systemd.runs[NODE_SERVICE][-1].process.wait() == ExitCode.ENVIRONMENT
        assert "holds no log" in a.systemd.journal(NODE_SERVICE).read_text()

        a.destroy()
        a.host = "127.0.0.2"
        repeat_init(system.workstation, system.workstation.attempt(JOIN))
        recovery.restore_on_new_machines(system, backup)
        recovery.reconnect_programs(system)
        system.backup.start()


def test_first_setup_on_a_machine_whose_port_is_busy(tmp_path):
    """The operator also tries `--new`, and the messages must lead out of that too."""
    cluster = DeployedCluster(tmp_path)
    a, workstation = cluster.a, cluster.workstation
    with cluster.site, socket.create_server((a.host, a.port)):
        workstation.run("replog init a.example")
        busy = workstation.attempt(JOIN)
        assert "HOST:PORT" in busy.stderr, busy
        [a.port] = free_ports(1)
        assert "`replog init`" in workstation.attempt(JOIN).stderr
        assert "accepts no appends" in workstation.attempt(f"{JOIN} --new").stderr

        repeat_init(workstation, busy)
        assert "stop it, and then move" in workstation.attempt(JOIN).stderr
        a.run("systemctl stop replog")
        a.run("mv /etc/replog/node.toml /var/lib/replog-secrets /var/lib/replog/* /mnt")
        workstation.run(JOIN)
        Procedure("deploy.md", "2. Create the cluster from your workstation", workstation).run(3)
        assert workstation.run("replog append 'it works'") == "1\n"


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
