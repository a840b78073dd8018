"""Decide whether `--accept-loss` gives up the corruption that it found inside full segments.

Such corruption may be years old, and giving it up removes every later entry. It is therefore kept
for the repair unless the other nodes confirm that they cannot supply the range.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from replog.core.messages import Batches, Damage, Fetch
from replog.core.recovery_flags import describe_marker
from replog.core.repair import CORRUPTION_ADVICE, describe_damage
from replog.core.types import LogId
from replog.core.write_concern import majority
from replog.node.disk.directory import DataDirectory
from replog.node.startup.restore_from_peers import connect_to_donor
from replog.node.startup.take_over import other_members
from replog.transport.connection import ConnectionLostError
from replog.transport.connector import Connector

_log = logging.getLogger("replog.node")

PEER_WAIT_S: Final = 10.0
"""How long to wait for the other nodes, which may be starting at the same time."""

_RETRY_PAUSE_S: Final = 0.2


async def discard_unrepairable_damage(
    directory: DataDirectory, secondaries: Sequence[str], token: str | None
) -> None:
    """Give up the damage that no node can repair, or log why it is kept and what to do next.

    Raises: as `DataDirectory.discard_first_damage`.
    """
    urls = [member.peer_url for member in other_members(directory)] or secondaries
    while directory.log.damage:
        damage = directory.log.damage[0]
        if reason := await _reason_to_keep(directory, damage, urls, token):
            _log.warning(
                "--accept-loss keeps the %s. %s. %s. To give up all entries from %d on instead, "
                "restart this node with %s, which reuses their ids",
                describe_damage(damage),
                reason,
                CORRUPTION_ADVICE,
                damage.first_id,
                describe_marker("accept-loss"),
            )
            return
        directory.discard_first_damage()


async def _reason_to_keep(
    directory: DataDirectory, damage: Damage, urls: Sequence[str], token: str | None
) -> str | None:
    if not directory.may_discard_damage:
        return "This start has accepted another loss, so it leaves this range to the repair"
    log_id = directory.log.log_id
    connector = Connector(directory.former_tls_urls)
    answers = await asyncio.gather(
        *(_ask_until_timeout(url, damage, log_id, token, connector) for url in urls)
    )
    suppliers = [url for url, answer in zip(urls, answers, strict=True) if answer]
    if suppliers:
        return (
            f"The node will try to repair the range from {' or '.join(suppliers)}. If that keeps "
            "failing, the flag gives the range up only with --take-over, and while no such node "
            "runs"
        )
    silent = [url for url, answer in zip(urls, answers, strict=True) if answer is None]
    has_majority = 1 + len(urls) - len(silent) >= majority(1 + len(urls))
    if has_majority or directory.should_apply_one_time_flag("take-over"):
        return None
    return (
        f"Start {' or '.join(silent)}, which may have the entries. While a majority is missing, "
        "the flag gives them up only with --take-over"
    )


async def _ask_until_timeout(
    url: str, damage: Damage, log_id: LogId | None, token: str | None, connector: Connector
) -> bool | None:
    """Return the result of `_may_supply`, or None if the node does not answer in time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(PEER_WAIT_S):
            while True:
                with suppress(ConnectionLostError):
                    return await _may_supply(url, damage, log_id, token, connector)
                await asyncio.sleep(_RETRY_PAUSE_S)
    return None


async def _may_supply(
    url: str, damage: Damage, log_id: LogId | None, token: str | None, connector: Connector
) -> bool:
    """Return whether a node may have the damaged range. Raises: ConnectionLostError."""
    donor = await connect_to_donor(url, token, connector)
    try:
        last_id = damage.last_id or damage.first_id
        if donor.hello.log_id != log_id:
            return False
        if donor.head.last_id < damage.before.last_id:
            # Its own, earlier damage may hide the range until this node has repaired that.
            return donor.hello.lost_through_id >= last_id
        if donor.head.last_id < last_id:
            return False
        # The node may have trimmed the range, have other entries there, or find it corrupt too.
        await donor.connection.send(Fetch(damage.before, last_id))
        return isinstance(await donor.connection.receive(), Batches)
    finally:
        donor.connection.connection.abort()
