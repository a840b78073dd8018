"""The kinds of service, and the names of their units and files."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from replog.admin.provisioning import service as machine
from replog.admin.provisioning.instances import instance_directory, instance_name
from replog.admin.provisioning.templates import render_template
from replog.admin.services import environment_file
from replog.common.exit_codes import ExitCode, fail
from replog.common.service_status import EXISTING_CONSUMER_VARIABLE
from replog.common.text import CONSUMER_NAME_PATTERN
from replog.core.backup_names import BACKUP_CONSUMER_PREFIX

EXISTENCE_MARKER: Final = f"""\
# If this consumer is deleted, its service waits, because a new consumer could repeat the whole log.
[Service]
Environment={EXISTING_CONSUMER_VARIABLE}=%i
"""


class ServiceKind(Enum):
    """Each value is the name of the unit, without an instance."""

    BUCKET = "replog-bucket-backup"
    DIRECTORY = "replog-backup"
    RELAY = "replog-outbox"
    CONSUMER = "replog-consumer"


@dataclass(frozen=True, slots=True)
class ClientService:
    """A backup, a relay or a consumer, whether or not it is installed.

    Attributes:
        name: the consumer's name, `backup` or `outbox`. A new token gets this name.
        instance: the cluster. The consumers of all clusters share a directory and a unit file.
    """

    kind: ServiceKind
    name: str
    instance: str | None

    @property
    def is_backup(self) -> bool:
        return self.kind in {ServiceKind.BUCKET, ServiceKind.DIRECTORY}

    @property
    def unit(self) -> str:
        suffix = self.name if self.kind is ServiceKind.CONSUMER else self.instance
        return f"{instance_name(self.kind.value, suffix)}.service"

    @property
    def enabled_unit(self) -> str:
        """The unit that starts at boot."""
        if self.kind is ServiceKind.DIRECTORY:
            return self.unit.replace(".service", ".timer")
        return self.unit

    @property
    def unit_file(self) -> Path:
        if self.kind is ServiceKind.CONSUMER:
            return machine.UNIT.with_name(f"{self.kind.value}@.service")
        return machine.UNIT.with_name(self.unit)

    @property
    def drop_in(self) -> Path:
        """Its name sorts before `override.conf`, so the changes of `systemctl edit` win."""
        return machine.UNIT.with_name(f"{self.unit}.d") / "10-service.conf"

    @property
    def existence_marker(self) -> Path:
        """The drop-in that a consumer's service has from its first start until its removal."""
        return self.drop_in.with_name("20-existing-consumer.conf")

    @property
    def token_file(self) -> Path:
        """The two backups of a cluster share this file."""
        if self.kind is ServiceKind.CONSUMER:
            return machine.PATHS.config.with_name(f"consumer-{self.name}.env")
        return instance_directory(machine.PATHS.config.parent, self.instance) / f"{self.name}.env"

    @property
    def settings_file(self) -> Path:
        if self.kind is ServiceKind.BUCKET:
            return self.token_file.with_name("bucket.env")
        if self.kind is ServiceKind.DIRECTORY:
            return self.token_file.with_name("directory.env")
        return self.token_file

    def render_units(self) -> dict[Path, str]:
        """Return this release's text for each unit file."""
        if self.kind is ServiceKind.CONSUMER:
            return {self.unit_file: render_template(self.unit_file.name)}
        units = {self.unit_file: render_template(f"{self.kind.value}.service", self.instance)}
        if self.kind is ServiceKind.DIRECTORY:
            timer = self.unit_file.with_suffix(".timer")
            units[timer] = render_template(f"{self.kind.value}.timer", self.instance)
        return units

    def default_variables(self) -> dict[str, str]:
        unit = self.render_units()[self.unit_file]
        return dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", unit))

    def read_variables(self) -> dict[str, str]:
        variables = {}
        for path in (self.token_file, self.settings_file):
            variables.update(environment_file.parse(environment_file.read_text(path)))
        return variables

    def read_setting(self, name: str) -> str:
        variables = self.default_variables() | self.read_variables()
        return variables.get(name, "")

    def read_target(self) -> str:
        """Return the first argument of the service's command."""
        match self.kind:
            case ServiceKind.BUCKET:
                return self.read_setting("BUCKET_URL")
            case ServiceKind.DIRECTORY:
                return self.read_setting("DIRECTORY")
            case ServiceKind.RELAY:
                return self.read_setting("DATABASE_URL")
            case ServiceKind.CONSUMER:
                return self.name


def backup_services(instance: str | None) -> list[ClientService]:
    kinds = (ServiceKind.BUCKET, ServiceKind.DIRECTORY)
    return [ClientService(kind, "backup", instance) for kind in kinds]


def relay_service(instance: str | None) -> ClientService:
    return ClientService(ServiceKind.RELAY, "outbox", instance)


def consumer_service(name: str, instance: str | None) -> ClientService:
    """Fail unless `name` is safe in a path, in a unit's name and as the command's argument."""
    if not CONSUMER_NAME_PATTERN.fullmatch(name) or name.startswith(("-", BACKUP_CONSUMER_PREFIX)):
        fail(
            "the consumer's name must have 1 to 64 letters, digits or . _ : -, and must not start "
            f"with - or {BACKUP_CONSUMER_PREFIX}",
            ExitCode.USAGE,
        )
    return ClientService(ServiceKind.CONSUMER, name, instance)


def secrets_exemption(unit: str) -> Path:
    """Return the drop-in that lets a unit read the node's secrets. A user's drop-ins sort later."""
    return machine.UNIT.with_name(f"{unit}.d") / "00-access.conf"


def find_environment_files() -> list[Path]:
    directory = machine.PATHS.config.parent
    of_instances = directory.parent.glob(f"{directory.name}@*/*.env")
    return sorted([*directory.glob("*.env"), *of_instances])


def find_configured_services() -> Iterator[ClientService]:
    """Yield the services of all clusters that have a token file."""
    for path in find_environment_files():
        instance = path.parent.name.partition("@")[2] or None
        prefix, _, name = path.stem.partition("-")
        if path.stem == "backup":
            yield from backup_services(instance)
        elif path.stem == "outbox":
            yield relay_service(instance)
        elif prefix == "consumer" and instance is None and CONSUMER_NAME_PATTERN.fullmatch(name):
            yield ClientService(ServiceKind.CONSUMER, name, None)
