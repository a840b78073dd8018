"""Keeps a supervisor's restart from creating a deleted consumer, which could repeat the log."""

from __future__ import annotations

import os
from collections.abc import Callable
from time import sleep
from typing import Final

import replog
from replog.admin.consumers.consumer_state import fetch_consumers
from replog.admin.nodes.node_client import NodeClient
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.service_status import EXISTING_CONSUMER_VARIABLE, ServiceStatus, report_status

POLL_INTERVAL_S: Final = 1.0


def fetch_stored_consumer(
    node: NodeClient, name: str, *, may_wait: bool, should_stop: Callable[[], bool]
) -> replog.Consumer | None:
    """Return the consumer, or None if it is new or if `should_stop` has ended the wait.

    If the environment says that the consumer exists, wait until an operator has set it, or fail.
    A process that exited instead would be restarted in a loop, and could not report its status.
    """
    consumer = _find_consumer(node, name)
    if consumer is not None or os.environ.get(EXISTING_CONSUMER_VARIABLE) != name:
        return consumer
    problem = (
        f"the consumer {name} was deleted, is missing from a restored log, or was never set. "
        f"{EXISTING_CONSUMER_VARIABLE} forbids creating the consumer, which could repeat the whole "
        f"log. To continue, run `replog consumers set {name} --from POSITION`. If this process's "
        "token is limited to some topics, use that token"
    )
    if not may_wait:
        fail(problem, ExitCode.NOT_FOUND)
    print_note(f"replog: waiting, because {problem}")
    report_status(ServiceStatus.WAITING)
    while consumer is None and not should_stop():
        sleep(POLL_INTERVAL_S)
        consumer = _find_consumer(node, name)
    return consumer


def _find_consumer(node: NodeClient, name: str) -> replog.Consumer | None:
    consumers = fetch_consumers(node)
    return next((consumer for consumer in consumers if consumer.name == name), None)
