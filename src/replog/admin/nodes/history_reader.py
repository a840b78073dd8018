"""Asks the cluster which entries the log has kept through its recoveries."""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack

import replog
from replog.admin.nodes.node_client import Endpoints, NodeClient
from replog.admin.nodes.origins import fetch_origins
from replog.common.exit_codes import CommandError
from replog.tools.importer.log_history import LogHistory
from replog.tools.outbox.relay import GIVE_UP_AFTER_S, POLL_INTERVAL_S


class HistoryReader:
    """A `HistorySource`. It keeps a connection, because an import asks after every batch."""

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
                health: replog.NodeStatus = self._node.health()
                has_responded = True
                log = fetch_origins(self._node)
                if needs_end and health.role != "master" and health.voting is None:
                    health = self._node.client.status().master or health
            except CommandError, replog.ClientError:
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
