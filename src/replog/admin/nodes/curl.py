"""Passes this command's credentials on to the `curl` commands that it suggests."""

from __future__ import annotations

import os
import shlex

from replog.admin.nodes.node_client import Endpoints


def curl_credentials(endpoints: Endpoints, url: str) -> list[str]:
    """Return curl's options for the CA file and the token, quoted for a shell.

    They name the token's variable, so they are safe to print. They omit an inline CA.
    """
    words = []
    ca = endpoints.ca or os.environ.get("REPLOG_CA") or os.environ.get("SSL_CERT_FILE")
    if ca and url.startswith("https:") and not needs_inline_ca(endpoints, url):
        words += ["--capath" if os.path.isdir(ca) else "--cacert", shlex.quote(ca)]
    if endpoints.has_token:
        words += ["-u", '":$REPLOG_TOKEN"']
    return words


def needs_inline_ca(endpoints: Endpoints, url: str) -> bool:
    """Return whether REPLOG_CA contains the certificates for `url`. curl can only read a file."""
    from replog.client.network.connections import INLINE_CA_PREFIX

    ca = endpoints.ca or os.environ.get("REPLOG_CA", "")
    return url.startswith("https:") and ca.startswith(INLINE_CA_PREFIX)
