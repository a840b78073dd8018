"""A real Prometheus with the project's alert rules, whose durations are shortened to seconds."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from textwrap import dedent
from typing import Self
from urllib.error import HTTPError

import yaml

from replog.testing import HOST, free_ports
from tests.support.launching import ROOT
from tests.support.waiting import wait_until

ALERTS = ROOT / "src/replog/deploy/alerts.yaml"
DEPLOYMENT = ROOT / "docs/operations/deploy.md"
RANGE = "5s"
"""Replaces every range in the rules and queries."""


def documented_config() -> str:
    """Return the deployment guide's prometheus.yml, without its intervals."""
    [snippet] = re.findall(
        r"^    rule_files:.*\n(?:    (?!END).*\n)+", DEPLOYMENT.read_text(), re.MULTILINE
    )
    return dedent(snippet)


class Prometheus:
    """Scrapes nodes as docs/operations/deploy.md says, but twice a second."""

    def __init__(self, directory: Path, jobs: Mapping[str, object]) -> None:
        directory.mkdir()
        [port] = free_ports(1)
        self._api = f"http://{HOST}:{port}/api/v1"
        rules = re.sub(r"for: \w+", "for: 1s", ALERTS.read_text())
        (directory / "alerts.yaml").write_text(re.sub(r"\[\w+", f"[{RANGE}", rules))
        intervals = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
        config = directory / "prometheus.yaml"
        config.write_text(yaml.safe_dump({"global": intervals, **jobs}))
        self.log = directory / "log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [
                    "prometheus",
                    f"--config.file={config}",
                    f"--storage.tsdb.path={directory / 'data'}",
                    f"--web.listen-address={HOST}:{port}",
                ],
                stdout=log,
                stderr=log,
            )

    def __enter__(self) -> Self:
        wait_until(self._is_ready, "Prometheus runs", explain=self.log.read_text)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def _is_ready(self) -> bool:
        try:
            return bool(self._get("rules")["groups"])
        except HTTPError as response:  # It answers 503 while it starts.
            response.close()
            return False
        except OSError:
            return False

    def _get(self, path: str, **query: str) -> dict[str, list[dict[str, object]]]:
        with urllib.request.urlopen(
            f"{self._api}/{path}?{urllib.parse.urlencode(query)}"
        ) as response:
            return json.load(response)["data"]

    def has_results(self, query: str) -> bool:
        return bool(self._get("query", query=query)["result"])

    def fires(self, alert: str, target: str | None) -> bool:
        """Return whether an alert is firing.

        Args:
            target: The `instance` or `peer` label, or None for a cluster-wide alert.
        """
        return any(
            labels["alertname"] == alert and target in {labels.get("instance"), labels.get("peer")}
            for one in self._get("alerts")["alerts"]
            if one["state"] == "firing" and isinstance(labels := one["labels"], dict)
        )
