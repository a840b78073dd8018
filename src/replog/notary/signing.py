"""What a notary signs: checkpoints, as signed notes of Ed25519.

SHELL. New keys are random. The standards are c2sp.org/signed-note,
tlog-checkpoint and tlog-cosignature.
"""

from __future__ import annotations

import os
from base64 import b64decode, b64encode
from hashlib import sha256
from typing import Final, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import (
    Ed25519PrivateKey,
    Ed25519PublicKey,
)

from replog.notary.checkpoints import BadNoteError, Checkpoint

_PLAIN: Final = b"\x01"
_TIMED: Final = b"\x04"
"""The two kinds of signatures: of the text alone, and of the text and a time."""


def _key_id(name: str, kind: bytes, key: bytes) -> bytes:
    return sha256(name.encode() + b"\n" + kind + key).digest()[:4]


def _timed_text(seconds: int, text: str) -> bytes:
    return f"cosignature/v1\ntime {seconds}\n{text}".encode()


class Signer:
    """A notary's key, and the name that it signs under.

    The second signature of each checkpoint, with the time, is by the same key. The standard advises
    another one; here no text of the one kind can be taken for the other, since no name is
    `cosignature/v1`, and an auditor has one line to note down.
    """

    def __init__(self, seed: bytes, origin: str) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self._public = self._key.public_key().public_bytes_raw()
        self.origin = origin

    @classmethod
    def new(cls, name: str) -> tuple[Self, bytes]:
        """Return a signer with a new key, and its seed. The key makes a part of the name."""
        seed = os.urandom(32)
        signer = cls(seed, name)
        signer.origin = f"{name}/{sha256(signer._public).hexdigest()[:8]}"
        return signer, seed

    @property
    def verifier_key(self) -> str:
        """The line that an auditor notes down."""
        key = b64encode(_PLAIN + self._public).decode()
        return f"{self.origin}+{_key_id(self.origin, _PLAIN, self._public).hex()}+{key}"

    def sign(self, size: int, root: bytes, seconds: int) -> Checkpoint:
        """Return the checkpoint of a tree, signed at that time (seconds since 1970)."""
        text = f"{self.origin}\n{size}\n{b64encode(root).decode()}\n"
        plain = _key_id(self.origin, _PLAIN, self._public) + self._key.sign(text.encode())
        time = seconds.to_bytes(8, "big")
        timed = self._key.sign(_timed_text(seconds, text))
        timed = _key_id(self.origin, _TIMED, self._public) + time + timed
        lines = "".join(signature_line(self.origin, data) for data in (plain, timed))
        return Checkpoint(self.origin, size, root, f"{text}\n{lines}")


def signature_line(name: str, data: bytes) -> str:
    return f"\N{EM DASH} {name} {b64encode(data).decode()}\n"


class Verifier:
    """A witness's verifier key: it recognizes that one's signatures."""

    def __init__(self, verifier_key: str) -> None:
        """Raises: BadNoteError."""
        try:
            self.name, _, encoded = verifier_key.split("+", 2)
            key = b64decode(encoded, validate=True)[1:]
            self._key = Ed25519PublicKey.from_public_bytes(key)
        except ValueError as error:
            raise BadNoteError(f"{verifier_key!r} is no verifier key: {error}") from error
        self._id = _key_id(self.name, _TIMED, key)

    def cosignatures(self, lines: str, checkpoint: Checkpoint) -> list[str]:
        """Return those of some lines by which this key has signed the checkpoint."""
        return [line + "\n" for line in lines.splitlines() if self._is_by(line, checkpoint)]

    def _is_by(self, line: str, checkpoint: Checkpoint) -> bool:
        words = line.split(" ")
        if len(words) != 3 or words[1] != self.name:
            return False
        try:
            data = b64decode(words[2], validate=True)
            signed = _timed_text(int.from_bytes(data[4:12], "big"), checkpoint.text)
            self._key.verify(data[12:], signed)
        except (ValueError, InvalidSignature):
            return False
        return data[:4] == self._id
