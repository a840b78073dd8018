"""A cluster that was set up with the deployment guide of release 1.0.0, and then upgraded."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from replog.credentials.tokens import add_token
from tests.drills.machines import Machine
from tests.support.certificates import Authority
from tests.support.previous_release import extract_previous_release

if TYPE_CHECKING:
    from tests.drills.system import System

TOKEN_FILE = "/etc/replog/tokens"
CA_FILE = "/etc/replog/ca.pem"


@dataclass(frozen=True, slots=True)
class PreviousDeployment:
    """Nodes with that release's units, a token file and the operator's own certificates.

    The workstation has the CA in the directory `nodes`.

    Attributes:
        has_tokens: If false, the nodes have no token file, and the programs no valid token.
    """

    has_tokens: bool = True

    def deploy(self, system: System) -> None:
        """Start the nodes, and give each program of `system` its files."""
        home, nodes = system.workstation.home, (system.a, system.b, system.c)
        source = extract_previous_release("1.0.0")
        authority = Authority(home / "nodes")
        shutil.copy(authority.file, home / "replog-ca.pem")
        token_file = authority.directory / "tokens"

        def create_token(name: str, roles: str) -> str:
            return add_token(str(token_file), name, roles) if self.has_tokens else "none"

        create_token("nodes", "node")
        owners = {one.name: one.roles for one in (*system.applications, system.notary)}
        for name, roles in {"admin": "admin", **owners}.items():
            (home / f"{name}.env").write_text(
                f"REPLOG_URL={','.join(machine.url for machine in nodes)}\n"
                f"REPLOG_TOKEN={create_token(name, roles)}\n"
                f"REPLOG_CA={authority.file}\n"
            )
        backup_token = create_token("backup", "read")
        for machine in reversed(nodes):
            directory = machine.config.parent
            directory.mkdir()
            authority.certify("IP:127.0.0.1")
            for name in ("ca.pem", "cert.pem", "key.pem", *["tokens"] * self.has_tokens):
                shutil.copy(authority.directory / name, directory)
            (directory / "backup.env").write_text(f"REPLOG_TOKEN={backup_token}\n")
            secondaries = nodes[1:] if machine is system.a else ()
            config = self._config(machine, secondaries, has_failover=system.has_failover)
            machine.config.write_text(config)
            self._install(machine, source.with_name("deploy"))
            machine.run("systemctl enable --now replog")

    def _config(
        self, machine: Machine, secondaries: Sequence[Machine], *, has_failover: bool
    ) -> str:
        settings = {
            "role": "master" if secondaries else "secondary",
            "secondaries": [one.url for one in secondaries],
            "failover": "new" if has_failover else "off",
            "keep_age": "30d",
            "host": "127.0.0.1",
            "port": machine.port,
            "advertise_url": machine.url,
            "tokens": self.has_tokens and str(machine.path(TOKEN_FILE)),
            "tls_cert": str(machine.path("/etc/replog/cert.pem")),
            "tls_key": str(machine.path("/etc/replog/key.pem")),
        }
        return "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items() if value)

    def _install(self, machine: Machine, units: Path) -> None:
        machine.settings["SSL_CERT_FILE"] = str(machine.path(CA_FILE))  # The system's trust store.
        for name in ("replog.service", "replog-backup.service", "replog-backup.timer"):
            shutil.copy(units / name, machine.path("/etc/systemd/system"))
