"""The procedures of docs/operations/notary.md, watched by a real Prometheus."""

import re
from contextlib import contextmanager
from functools import partial

import yaml

from replog.testing import free_ports
from replog.tools.notary import verify
from tests.drills import recovery
from tests.drills.bucket_backup import BucketBackup
from tests.drills.machines import Machine
from tests.drills.manual import read_steps
from tests.drills.system import System
from tests.support.cluster import call, responds
from tests.support.launching import ROOT
from tests.support.prometheus import Prometheus, documented_config
from tests.support.seaweedfs import needs_seaweedfs, seaweedfs
from tests.support.tools import needs
from tests.support.units import read_environment
from tests.support.waiting import wait_until

pytestmark = needs("prometheus")

PAGE = "notary.md"
SERVICE = "replog-notary.service"
SETUP = "Set up the notary"


def commands(heading, number):
    """Return a step without the notary's port, because the drill's machine has a free one."""
    page = (ROOT / "docs/operations" / PAGE).read_text()
    return read_steps(page, heading)[number].replace("notary.example:8100", "notary.example")


class DeployedNotary:
    """The notary's service on a machine of its own. It signs every second."""

    def __init__(self, system):
        self._system = system
        self.machine = Machine(system.site, "notary.example", *free_ports(1))
        system.site.machines[self.machine.name] = self.machine
        self.address = self.machine.translate("notary.example")

    def install(self):
        machine, workstation = self.machine, self._system.workstation
        workstation.run(commands(SETUP, 1))
        workstation.run("ssh root@notary.example tee notary.env <notary.env")
        unit = (ROOT / "src/replog/deploy" / SERVICE).read_text()
        [command] = re.findall(r"ExecStart=.*", unit)
        drop_in = machine.path(f"/etc/systemd/system/{SERVICE}.d/drill.conf")
        drop_in.parent.mkdir()
        drop_in.write_text(f"Environment=NOTARY_PORT={machine.port}\n{command} --every 1\n")
        machine.run(commands(SETUP, 2).removeprefix("useradd --system replog\n"))
        self.wait_signing()

    def wait_signing(self):
        url = f"http://{self.address}/metrics"
        wait_until(
            lambda: responds(url) and "replog_notary_up 1" in call("GET", url).text,
            "the notary signs",
            explain=lambda: self.machine.systemd.journal(SERVICE).read_text(),
        )

    @property
    def key(self):
        return self.machine.path("/var/lib/replog-notary/verifier-key").read_text().strip()

    def export(self, name):
        """Export from the workstation while the applications append, and return the directory."""
        last = self._system.append()
        workstation = self._system.workstation
        workstation.run(commands("Export for the auditor", 1).replace("audit-export", name))
        directory = workstation.home / name
        assert "IS INCOMPLETE" not in (directory / "README.txt").read_text()
        assert last.message in (directory / "entries.jsonl").read_text()
        return directory


def verdict(key, export):
    return verify.main(key, str(export))[1].partition(":")[0]


@contextmanager
def watch(system, backup_address=None):
    """Run the deployment guide's Prometheus with the notary's job, and wait until all is quiet."""
    file = system.b.path("/etc/prometheus/prometheus.yml")
    file.parent.mkdir()
    file.write_text(documented_config())
    system.b.run(commands(SETUP, 3).removesuffix("systemctl restart prometheus\n"))
    config = yaml.safe_load(file.read_text())
    nodes, backup, _ = jobs = config["scrape_configs"]
    home = system.workstation.home
    system.workstation.run("replog tokens create prometheus monitor >monitor.env")
    nodes["authorization"] = {"credentials": read_environment(home / "monitor.env")["REPLOG_TOKEN"]}
    nodes["tls_config"]["ca_file"] = str(home / "replog-ca.pem")
    nodes["static_configs"] = [{"targets": [one.translate(one.name) for one in system.nodes]}]
    if backup_address is None:
        jobs.remove(backup)
    else:
        backup["static_configs"] = [{"targets": [backup_address]}]
    target_count = sum(len(job["static_configs"][0]["targets"]) for job in jobs)
    # The forecast of free space depends on what else writes to the test machine's disk.
    is_quiet = (
        f"count(up == 1 and up offset 2s) == {target_count} "
        'unless count(ALERTS{alertname!="ReplogDiskFills"})'
    )
    with Prometheus(system.site.directory / "prometheus", config) as prometheus:
        wait_until(partial(prometheus.has_results, is_quiet), "all targets are up without alerts")
        yield prometheus


def wait_for_alert(prometheus, name, target):
    wait_until(partial(prometheus.fires, name, target), f"{name} fires")


def test_notary_serves_the_auditor_after_the_loss_of_its_machine_and_after_a_restore(tmp_path):
    with System(tmp_path) as system:
        notary = DeployedNotary(system)
        notary.install()
        old_key = notary.key
        with watch(system) as prometheus:
            assert verdict(old_key, notary.export("first")) == "OK"

            steps = system.procedure(PAGE, "Back up the notary")
            copy = tmp_path / "remote-storage"
            steps.run(1, on=notary.machine, COPY=copy)
            assert (copy / "key").stat().st_mode & 0o077 == 0
            notary.machine.destroy()
            wait_for_alert(prometheus, "ReplogNotarySilent", notary.address)
            steps.run(2, on=notary.machine, COPY=copy)
            notary.install()
            backup = recovery.copy_backup_off_site(system)
            system.make_master(system.b)
            assert verdict(old_key, notary.export("second")) == "OK"

            assert not prometheus.fires("ReplogNotaryForked", notary.address)
            recovery.stop_programs_that_store_ids(system)
            recovery.restore(system, backup)
            wait_for_alert(prometheus, "ReplogNotaryForked", notary.address)

            restored = system.workstation.attempt("replog verify BACKUP", BACKUP=backup)
            [last_time] = re.findall(r"to \d+ \((.*?)\)", restored.stderr)
            steps = system.procedure(PAGE, "After a loss of entries")
            steps.run(1, on=notary.machine, OLD="old")
            steps.run(2, on=notary.machine)
            steps.run(3, on=notary.machine, OLD="old", TIME=last_time)
            assert verdict(old_key, notary.machine.home / "before-the-loss") == "OK"
            notary.wait_signing()
            recovery.resume_after_loss(system)
            export = notary.export("third")
            assert (verdict(notary.key, export), verdict(old_key, export)) == ("OK", "WRONG")


@needs_seaweedfs
def test_single_machine_raises_no_alert_until_it_is_lost_with_its_backup(tmp_path):
    with (
        seaweedfs(tmp_path / "s3") as endpoint,
        System(
            tmp_path,
            failover=False,
            is_single=True,
            create_backup=partial(BucketBackup, endpoint=endpoint),
        ) as system,
    ):
        notary = DeployedNotary(system)
        notary.install()
        settings = read_environment(system.a.path("/etc/replog/bucket.env"))
        backup_address = f"{system.a.host}:{settings['METRICS_PORT']}"
        with watch(system, backup_address) as prometheus:
            system.a.systemd.power_off()
            wait_for_alert(prometheus, "ReplogNoMaster", None)
            wait_for_alert(prometheus, "ReplogBackupStale", backup_address)
            wait_for_alert(prometheus, "ReplogNotarySilent", notary.address)
        system.a.run(f"systemctl start replog {system.backup.unit}")
        system.wait_caught_up()
        notary.wait_signing()
