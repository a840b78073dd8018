"""Fetches the origins of a log, so that webhook ids and imports stay valid after a restore."""

from __future__ import annotations

import replog
from replog.admin.nodes.node_client import NodeClient
from replog.client.wire import decode_json
from replog.common.exit_codes import CommandError
from replog.tools.webhook.sender import LogOrigins


def fetch_origins(node: NodeClient) -> LogOrigins:
    """Return the origins of the node's log. Raises: CommandError."""
    try:
        return decode_json(node.request("GET", "/origins"), LogOrigins)
    except CommandError as error:
        # A node that lags or is cut off cannot tell, but the consumer can work without that node.
        is_unavailable = isinstance(error.__cause__, replog.UnavailableError)
        if not is_unavailable or (master := node.client.status().master) is None:
            raise
    with node.endpoints.node(master.url) as master_node:
        return decode_json(master_node.request("GET", "/origins"), LogOrigins)
