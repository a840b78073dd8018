"""Formats events and effects as short, readable trace lines.

PURE.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING

import msgspec

from replog.core.types import Head

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World


def describe(value: object) -> str:
    """Return a short, deterministic description of an event, effect or message."""
    match value:
        case Head():
            return f"<{value.last_id} e{value.epoch} {value.hash.hex()[:6]}>"
        case bytes():
            return value.decode() if len(value) < 24 else f"{len(value)} bytes"
        case Enum():
            return str(value.value)
        case str() | int() | float() | None:
            return str(value)
        case tuple() | list():
            return "[" + ", ".join(describe(each) for each in value) + "]"
        case msgspec.Struct():
            names = value.__struct_fields__
            inner = " ".join(f"{name}={describe(getattr(value, name))}" for name in names)
            return f"{type(value).__name__}({inner})"
        case _:
            return repr(value)


def describe_nodes(world: World) -> str:
    waiting = [request.request for request in world.clients.waiting_requests()]
    return "".join(map(_describe_node, world.nodes)) + f"\nThe requests {waiting} are waiting."


def _describe_node(node: SimNode) -> str:
    if node.directory is None:
        return f"\n{node.name} is down"
    log, core, incomplete = node.directory.log, node.core, node.completeness.incomplete_log()
    return (
        f"\n{node.node_id} is {core.role.name} in epoch {core.epoch} ({core.state.phase.name}), "
        f"voters {sorted(core.voters)}, holds {log.first_id} to {log.durable}, shows "
        f"{core.state.visible_id}{f'; {incomplete.reason[:120]}' if incomplete else ''}"
    )
