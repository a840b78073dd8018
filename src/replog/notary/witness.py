"""Witnesses: others who sign that they saw the same tree (c2sp.org/tlog-witness).

NETWORK. One that is away delays nothing.
"""

from __future__ import annotations

from base64 import b64encode
from http import HTTPStatus
from typing import Final

import httpx2

from replog.notary.checkpoints import Checkpoint
from replog.notary.notary import ForkedError, Notary, TransientError
from replog.notary.signing import Verifier

ANSWER_WITHIN_S: Final = 5.0


class Witness:
    """One witness, and what it signed last, as far as it has told."""

    def __init__(self, url: str, verifier_key: str) -> None:
        """Raises: BadNoteError."""
        self._url, self._verifier = url.rstrip("/"), Verifier(verifier_key)
        self._seen = self._signed = 0

    async def ask(self, notary: Notary) -> None:
        """Have the notary's last checkpoint signed too, unless that was done.

        Raises:
            ForkedError: the witness knows another tree.
            AwayError: it did not sign.
        """
        checkpoint = notary.signed
        if checkpoint.size in {0, self._signed}:
            return
        answer = await self._post(notary, checkpoint)
        if answer.status_code == HTTPStatus.CONFLICT and answer.text.strip().isdigit():
            self._seen = int(answer.text)
            if self._seen > checkpoint.size:
                raise TransientError(
                    f"the witness {self._verifier.name} has seen {self._seen} entries, and "
                    f"{checkpoint.size} are signed here: is this an old copy of the folder?"
                )
            answer = await self._post(notary, checkpoint)
        if answer.status_code in {HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY}:
            raise ForkedError(f"the witness {self._verifier.name} knows another tree")
        lines = self._verifier.cosignatures(answer.text, checkpoint) if answer.is_success else []
        if not lines:
            raise TransientError(
                f"the witness {self._verifier.name} did not sign: it answered {answer.status_code}"
            )
        self._seen = self._signed = checkpoint.size
        notary.add_signatures(checkpoint, lines)

    async def _post(self, notary: Notary, checkpoint: Checkpoint) -> httpx2.Response:
        """Raises: AwayError."""
        proof = notary.growth(checkpoint, self._seen)
        hashes = "".join(f"{b64encode(one).decode()}\n" for one in proof)
        body = f"old {self._seen}\n{hashes}\n{checkpoint.note}"
        try:
            async with httpx2.AsyncClient(timeout=ANSWER_WITHIN_S) as client:
                return await client.post(f"{self._url}/add-checkpoint", content=body.encode())
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            raise TransientError(f"the witness {self._verifier.name} is away: {error}") from error
