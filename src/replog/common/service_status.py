"""The status that a backup, a relay or a consumer reports to systemd and to `replog service`."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from threading import Thread
from typing import Final

EXISTING_CONSUMER_VARIABLE: Final = "REPLOG_EXISTING_CONSUMER"
"""Names a consumer that `replog consume` must not create, because its service has run before."""
_STATUS_POLL_INTERVAL_S: Final = 0.1


class ServiceStatus(StrEnum):
    """The text that `systemctl status` shows, and that `replog service` waits for."""

    FIRST_COPY = "making the first copy"
    WORKING = "working"
    RETRYING = "retrying"
    WAITING = "waiting for its consumer, which was deleted or is missing from a restored log"


def report_status(status: ServiceStatus) -> None:
    """Send the status as sd_notify(3) does. This never blocks, and does nothing without systemd."""
    address = os.environ.get("NOTIFY_SOCKET")
    if sys.platform != "win32" and address:
        if address.startswith("@"):
            address = "\0" + address[1:]
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.setblocking(False)  # noqa: FBT003 - it takes no keyword
            systemd.sendto(f"STATUS={status}".encode(), address)


def keep_reporting_status(is_working: Callable[[], bool]) -> None:
    """Report `WORKING` or `RETRYING` from another thread, whenever `is_working` changes."""

    def report_changes() -> None:
        reported = None
        while True:
            status = ServiceStatus.WORKING if is_working() else ServiceStatus.RETRYING
            if status is not reported:
                report_status(status)
                reported = status
            time.sleep(_STATUS_POLL_INTERVAL_S)

    if "NOTIFY_SOCKET" in os.environ:
        Thread(target=report_changes, name="service status", daemon=True).start()
