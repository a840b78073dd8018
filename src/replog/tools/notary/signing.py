"""Ed25519 signatures on checkpoints (c2sp.org/signed-note and c2sp.org/tlog-cosignature)."""

from __future__ import annotations

from binascii import a2b_base64
from hashlib import sha256
from typing import Final, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from replog.tools.notary.checkpoints import Checkpoint, Signature, base64_line
from replog.tools.notary.verify import KEY_REGEX

_PLAIN_SIGNATURE_TYPE: Final = b"\x01"
"""The type byte of a signature over only the checkpoint's text."""

_TIMESTAMPED_SIGNATURE_TYPE: Final = b"\x04"
"""The type byte of a signature over the checkpoint's text and a time, which witnesses also use."""


def _timestamped_message(seconds: int, checkpoint: Checkpoint) -> bytes:
    return f"cosignature/v1\ntime {seconds}\n{checkpoint.text}".encode()


class Verifier:
    """The name and public key of a notary or a witness."""

    def __init__(self, name: str, public_key: bytes) -> None:
        self.name = name
        self._public_key = public_key
        self.plain_id, self.timestamped_id = (
            sha256(name.encode() + b"\n" + kind + public_key).digest()[:4]
            for kind in (_PLAIN_SIGNATURE_TYPE, _TIMESTAMPED_SIGNATURE_TYPE)
        )

    @classmethod
    def parse(cls, key: str) -> Self:
        """Parse a verifier key. Raise ValueError if it is malformed or its checksum is wrong."""
        if match := KEY_REGEX.search(key):
            verifier = cls(match["name"], a2b_base64(match["data"])[1:])
            if bytes.fromhex(match["id"]) in {verifier.plain_id, verifier.timestamped_id}:
                return verifier
        raise ValueError(f"the key {key!r} is incomplete or mistyped: copy it again")

    @property
    def key(self) -> str:
        """The verifier key, the line that an auditor needs."""
        encoded = base64_line(_PLAIN_SIGNATURE_TYPE + self._public_key).rstrip()
        return f"{self.name}+{self.plain_id.hex()}+{encoded}"

    def timestamp(self, signature: Signature) -> int | None:
        """Return the Unix time in a timestamped signature by this key, without verifying it."""
        is_ours = (signature.name, signature.key_id) == (self.name, self.timestamped_id)
        return int.from_bytes(signature.value[:8], "big") if is_ours else None

    def verifies(self, signature: Signature, checkpoint: Checkpoint) -> bool:
        if (seconds := self.timestamp(signature)) is not None:
            value = signature.value[8:]
            message = _timestamped_message(seconds, checkpoint)
        elif (signature.name, signature.key_id) == (self.name, self.plain_id):
            value = signature.value
            message = checkpoint.text.encode()
        else:
            return False
        try:
            Ed25519PublicKey.from_public_bytes(self._public_key).verify(value, message)
        except InvalidSignature:
            return False
        return True

    def has_signed(self, checkpoint: Checkpoint) -> bool:
        """Whether the checkpoint has a signature by this key, and none that is invalid."""
        ours = [
            signature
            for signature in checkpoint.signatures
            if signature.name == self.name
            and signature.key_id in {self.plain_id, self.timestamped_id}
        ]
        return bool(ours) and all(self.verifies(signature, checkpoint) for signature in ours)


class Signer:
    """The notary's private key.

    One key makes both the plain and the timestamped signature, so that an auditor needs a single
    verifier key. The two messages cannot be confused, because no origin is `cosignature/v1`.
    """

    def __init__(self, seed: bytes, origin: str) -> None:
        """Load a private key from its seed. Raise ValueError unless `seed` is 32 bytes long."""
        self.seed = seed
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.verifier = Verifier(origin, self._key.public_key().public_bytes_raw())

    @classmethod
    def generate(cls, name: str) -> Self:
        """Create a new key. Its origin is `name` and a fingerprint, which makes it unique."""
        key = Ed25519PrivateKey.generate()
        fingerprint = sha256(key.public_key().public_bytes_raw()).hexdigest()[:8]
        return cls(key.private_bytes_raw(), f"{name}/{fingerprint}")

    def sign(self, size: int, root: bytes, seconds: int) -> Checkpoint:
        """Return the checkpoint of a tree, signed at the Unix time `seconds`."""
        verifier = self.verifier
        checkpoint = Checkpoint(verifier.name, size, root)
        plain = self._key.sign(checkpoint.text.encode())
        timestamped = self._key.sign(_timestamped_message(seconds, checkpoint))
        return checkpoint.with_signatures(
            [
                Signature(verifier.name, verifier.plain_id, plain),
                Signature(
                    verifier.name, verifier.timestamped_id, seconds.to_bytes(8) + timestamped
                ),
            ]
        )
