"""Asks the cluster which entries the log has kept through its recoveries."""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack
from typing import NamedTuple

import replog
from replog.cli.nodes.node_client import Endpoints, NodeClient
from replog.cli.nodes.origins import fetch_origins
from replog.cli.output import CommandError
from replog.importer.state import KnownFile
from replog.outbox.relay import GIVE_UP_AFTER_S, POLL_INTERVAL_S


class LogHistory(NamedTuple):
    """The id of a log, and what it has from the time of each id.

    Attributes:
        last_ids: the last such entry for each id, oldest first, including `log_id`.
    """

    log_id: str
    last_ids: dict[str, int]

    def has_entry(self, log_id: str, entry_id: int) -> bool:
        return entry_id <= self.last_ids.get(log_id, -1)

    def has_file(self, file: KnownFile, state_log_id: str) -> bool:
        """Return whether the log has every entry that it confirmed for a finished import."""
        if file.last_entry_id is None:
            return state_log_id == self.log_id
        return self.has_entry(file.log_id or state_log_id, file.last_entry_id)


class HistoryReader:
    """Keeps a connection, because an import asks after every batch."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._node: NodeClient | None = None
        self._connection = ExitStack()

    def close(self) -> None:
        self._node = None
        self._connection.close()

    def fetch(self, *, needs_end: bool = False) -> LogHistory:
        """Wait for a cluster that is electing a master. Raises: CommandError, ClientError.

        Args:
            needs_end: ask a fixed master where its log ends, even if the given node is a secondary.
        """
        deadline = time.monotonic() + GIVE_UP_AFTER_S
        is_first = self._node is None
        while True:
            has_responded = False
            try:
                if self._node is None:
                    self._node = self._connection.enter_context(self._endpoints.connect())
                health = self._node.health()
                has_responded = True
                log = fetch_origins(self._node)
                if needs_end and health.role != "master" and health.voting is None:
                    health = self._node.client.status().master or health
            except (CommandError, replog.ClientError):
                self.close()
                # A wrong URL or token fails at once.
                if (is_first and not has_responded) or time.monotonic() >= deadline:
                    raise
                time.sleep(POLL_INTERVAL_S)
                continue
            # A fixed master shows a new id only with its next batch, but a loss shortens its log.
            is_fixed_master = health.role == "master" and health.voting is None
            is_end_known = is_fixed_master and health.log_id == log.log_id
            last_id = health.last_id if is_end_known else sys.maxsize
            origins = {log_id: min(shared, last_id) for log_id, shared in log.origins.items()}
            return LogHistory(log.log_id, origins | {log.log_id: last_id})
