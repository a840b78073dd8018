"""The backup to a bucket, as the deployment guide sets it up."""

import os
from unittest.mock import patch

from replog.testing import free_ports
from replog.tools.backup.bucket import Bucket
from tests.drills.programs import Program
from tests.support.seaweedfs import ACCESS_KEY, SECRET_KEY, s3_environment
from tests.support.units import read_environment

SERVICE = "replog-bucket-backup.service"
FIRST_PREFIX = "s3://logs/orders"


class BucketBackup(Program):
    """The service, with more frequent uploads.

    Attributes:
        directory: The segments that the bucket gets before the service first starts.
    """

    name = "bucket backup"
    track = "offsite"
    unit = SERVICE

    def __init__(self, system, endpoint):
        super().__init__(system.backup_machine)
        self._system, self._endpoint = system, endpoint
        self._saved_settings = system.workstation.home / "bucket.env"
        self.directory = system.site.directory / "history"
        for machine in system.site.machines.values():
            machine.settings |= s3_environment(endpoint)
        (system.site.directory / "rclone.conf").write_text(
            f"[remote]\ntype = s3\nprovider = SeaweedFS\nendpoint = {endpoint}\n"
            f"access_key_id = {ACCESS_KEY}\nsecret_access_key = {SECRET_KEY}\n"
        )

    @property
    def location(self):
        """The prefix that an operator would find after the loss of all machines."""
        return read_environment(self._saved_settings)["BUCKET_URL"]

    def install(self):
        """Install the service. The second time, the log has been restored on new machines."""
        if self._saved_settings.exists():
            self._system.ledger.archives.append(self.location)
            prefix = f"{self.location}-next"
            recovery = self._system.procedure("recovery.md", "Bring back the services")
            recovery.run(1, a=self.machine, FILE="bucket.env")
        else:
            self._upload_history()
            prefix = FIRST_PREFIX
        arguments = [prefix, "--every", "0.5", "--metrics-port", *free_ports(1)]
        values = {"ENDPOINT": self._endpoint, "KEY": ACCESS_KEY, "SECRET": SECRET_KEY}
        steps = self._system.procedure("deploy.md", "5. Start the backup on `a`")
        steps.run(1, on=self.machine, BUCKET=arguments, **values)
        self._saved_settings.write_text(self.machine.path("/etc/replog/bucket.env").read_text())

    def _upload_history(self):
        with patch.dict(os.environ, s3_environment(self._endpoint)):
            bucket = Bucket(FIRST_PREFIX)
            for path in sorted(self.directory.glob("segments/*"))[:-1]:
                bucket.put(f"segments/{path.name}", path.read_bytes())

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
        journal = self.machine.systemd.journal(SERVICE)
        return journal.read_text()[-1500:] if journal.exists() else "it never ran"
