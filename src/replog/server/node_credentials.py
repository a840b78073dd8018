"""A node's tokens and certificate: loaded at startup, and kept current while it runs."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from replog.config.settings import Settings
from replog.core.errors import ConfigurationError
from replog.credentials.files import CA_CERTIFICATES, CA_KEY, NODE_CERTIFICATE
from replog.credentials.shared_tokens import SharedTokens
from replog.credentials.tls import Certificate, peer_context, trust_cluster_ca
from replog.credentials.tokens import TokensFile
from replog.http.auth import Access

if TYPE_CHECKING:
    from replog.credentials.authority import CertificateRenewer

RELOAD_INTERVAL_S: Final = 5.0
"""How often the tokens file and the certificate are checked for changes."""


class NodeCredentials:
    """The `Access` and the `Certificate` that the settings describe."""

    def __init__(self, settings: Settings) -> None:
        """Load the files, and issue the certificate if it is due. Raises `ConfigurationError`."""
        self._file = None if settings.tokens is None else TokensFile(settings.tokens)
        shared = None
        if settings.secrets_dir is not None:
            if self._file is None or self._file.tokens.node_token is None:
                raise ConfigurationError(
                    "secrets_dir needs a token file with a token for the nodes. Add one with "
                    f"`replog token {settings.tokens or 'FILE'} nodes node`, and set tokens"
                )
            if (
                Path(settings.secrets_dir)
                .resolve()
                .is_relative_to(Path(settings.data_dir).resolve())
            ):
                raise ConfigurationError(
                    "secrets_dir must be outside data_dir, because recovery empties that directory"
                )
            shared = SharedTokens(Path(settings.secrets_dir))
            _trust_ca(Path(settings.secrets_dir, CA_CERTIFICATES))
        self.access = Access(self._file, shared)
        renewer = _create_renewer(settings)
        if settings.tls_names and renewer is None:
            raise ConfigurationError(
                "tls_names has no effect, because this node does not issue its own certificate. "
                "Remove the setting, and list the names in your certificate"
            )
        self.certificate = None
        if settings.tls_cert is not None:
            self.certificate = Certificate(
                settings.tls_cert,
                settings.tls_key,
                host=urlsplit(settings.peer_url).hostname,
                client_host=urlsplit(settings.advertise_url).hostname,
                renewer=renewer,
            )

    async def keep_current(self, reload_requested: asyncio.Event) -> None:
        """Reload the files periodically, and whenever `reload_requested` is set."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(RELOAD_INTERVAL_S):
                    await reload_requested.wait()
            reload_requested.clear()
            if self._file is not None and await asyncio.to_thread(self._file.reload):
                self.access.apply_tokens()
            if self.certificate is not None:
                await asyncio.to_thread(self.certificate.reload)


def _trust_ca(path: Path) -> None:
    if path.exists():
        trust_cluster_ca(str(path))
        try:
            peer_context()
        except OSError as error:
            raise ConfigurationError(str(error)) from error


def _create_renewer(settings: Settings) -> CertificateRenewer | None:
    """Return a renewer, unless the certificate is the user's own."""
    if settings.secrets_dir is None or settings.tls_cert is None or settings.tls_key is not None:
        return None
    directory = Path(settings.secrets_dir).resolve()
    is_in_directory = Path(settings.tls_cert).resolve() == directory / NODE_CERTIFICATE
    if not is_in_directory or not (directory / CA_KEY).exists():
        return None
    from replog.credentials.authority import CertificateRenewer

    urls = settings.advertise_url, settings.peer_url
    hosts = (urlsplit(url).hostname or "" for url in urls)
    return CertificateRenewer(directory, {*hosts, *settings.tls_names})
