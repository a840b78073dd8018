"""Ask a witness to cosign the newest checkpoint (c2sp.org/tlog-witness).

A witness remembers the last tree that it cosigned, and cosigns only trees that extend it.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import httpx2

from replog.common.text import mask_url_credentials
from replog.tools.notary.checkpoints import Checkpoint, Signature, base64_line
from replog.tools.notary.errors import TamperingError, TransientNotaryError
from replog.tools.notary.signing import Verifier
from replog.tools.notary.store import CheckpointStore

TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 256 * 1024

ATTEMPTS_MAX: Final = 10
"""The attempts per cosignature. The witness's tree size can change between two attempts.

That is because anyone may submit this notary's checkpoints to the witness.
"""

_TREE_SIZE_LINE: Final = re.compile(r"[0-9]{1,19}\n?")
_REASON_BY_STATUS: Final[dict[int, str]] = {
    HTTPStatus.FORBIDDEN: ": it does not trust this notary's key",
    HTTPStatus.NOT_FOUND: ": it does not know this log; give its operator the verifier key",
}


class Witness:
    """The client of one witness.

    Attributes:
        cosigned_size: the size of the last tree that it cosigned for this process.
    """

    def __init__(self, url: str, key: str) -> None:
        """Create a client. Raise ValueError if the URL or the verifier key is malformed."""
        if not url.startswith(("http://", "https://")):
            raise ValueError(f"expected an http or https URL, got {mask_url_credentials(url)!r}")
        self._url = url.rstrip("/")
        self._verifier = Verifier.parse(key)
        self.name = self._verifier.name
        self.cosigned_size = 0

    async def cosign(self, store: CheckpointStore) -> None:
        """Get the newest checkpoint cosigned, and store the signature.

        Raises:
            TamperingError: the witness has cosigned a tree that contradicts ours.
            TransientNotaryError: the witness did not sign, for any other reason.
            NotaryFileError: the tiles are damaged, or the signature cannot be stored.
        """
        checkpoint = store.newest
        tree = store.tree()
        old_size = self.cosigned_size
        for _ in range(ATTEMPTS_MAX):
            proof = "".join(map(base64_line, tree.consistency_proof(old_size)))
            status, body = await self._post(f"old {old_size}\n{proof}\n{checkpoint.note}")
            if (
                status != HTTPStatus.CONFLICT
                or not _TREE_SIZE_LINE.fullmatch(body)
                or int(body) == old_size
            ):
                break
            old_size = int(body)
            if old_size > checkpoint.size:
                raise TransientNotaryError(
                    f"the witness {self.name} has seen {old_size} entries, but only "
                    f"{checkpoint.size} are signed here. Is this an old copy of the directory?"
                )
        else:
            raise TransientNotaryError(
                f"the witness {self.name} keeps changing the number of entries that it "
                "says it has seen"
            )
        has_other_root = status == HTTPStatus.CONFLICT and old_size == checkpoint.size
        if has_other_root or (status == HTTPStatus.UNPROCESSABLE_ENTITY and old_size):
            raise TamperingError(
                f"the witness {self.name} has cosigned a different tree, "
                "which contradicts the log that this notary signed"
            )
        if status != HTTPStatus.OK:
            reason = _REASON_BY_STATUS.get(status, "")
            raise TransientNotaryError(
                f"the witness {self.name} refused with HTTP {status}{reason}"
            )
        store.add_cosignatures(checkpoint, [self._cosignature(body, checkpoint)])
        self.cosigned_size = checkpoint.size

    def _cosignature(self, body: str, checkpoint: Checkpoint) -> Signature:
        for line in body.splitlines():
            with suppress(ValueError):
                signature = Signature.parse(line)
                is_timestamped = self._verifier.timestamp(signature) is not None
                if is_timestamped and self._verifier.verifies(signature, checkpoint):
                    return signature
        raise TransientNotaryError(
            f"the witness {self.name} returned no valid signature by its key"
        )

    async def _post(self, content: str) -> tuple[int, str]:
        body = b""
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                httpx2.AsyncClient(timeout=None) as client,
                client.stream("POST", f"{self._url}/add-checkpoint", content=content) as response,
            ):
                async for chunk in response.aiter_bytes():
                    body += chunk
                    if len(body) > RESPONSE_BYTES_MAX:
                        break
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError) as error:
            reason = str(error) or "no response in time"
            raise TransientNotaryError(
                f"the witness {self.name} is unreachable: {reason}"
            ) from error
        return response.status_code, body.decode(errors="replace")
