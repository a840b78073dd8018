"""Checkpoints: a tree's size and root hash in a signed note (c2sp.org/tlog-checkpoint).

This module checks the format only. `signing` creates and verifies the signatures.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Self

from replog.tools.notary.errors import NotaryFileError
from replog.tools.notary.verify import NOTE


def base64_line(data: bytes) -> str:
    return b2a_base64(data).decode()


@dataclass(frozen=True, slots=True)
class Signature:
    """One signature line of a note. The name and the key id together identify the key."""

    name: str
    key_id: bytes
    value: bytes

    @classmethod
    def parse(cls, line: str) -> Self:
        """Parse a signature line of a signed note. Raise ValueError if it is malformed."""
        dash, name, encoded = line.split(" ")
        if dash != "\N{EM DASH}":
            raise ValueError("a signature line must start with an em dash")
        data = a2b_base64(encoded, strict_mode=True)
        return cls(name, data[:4], data[4:])

    @property
    def line(self) -> str:
        return f"\N{EM DASH} {self.name} {base64_line(self.key_id + self.value)}"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A signed tree head.

    Attributes:
        origin: the notary's name.
        signatures: at most one per key, because verifiers may reject a note with more than 16.
    """

    origin: str
    size: int
    root: bytes
    signatures: tuple[Signature, ...] = ()

    @classmethod
    def parse(cls, data: bytes, path: str) -> Self:
        """Parse the contents of the file `path`. Raises: NotaryFileError."""
        try:
            if match := re.fullmatch(NOTE, data.decode()):
                origin, size, root = match["checkpoint"].split()
                signatures = map(Signature.parse, match["signatures"].splitlines())
                return cls(origin, int(size), a2b_base64(root)).with_signatures(signatures)
        except ValueError:
            pass
        raise NotaryFileError(f"{path} is corrupt: it is not a signed checkpoint")

    def with_signatures(self, signatures: Iterable[Signature]) -> Self:
        """Return a copy with these signatures added, each replacing any by the same key."""
        by_key = {
            (signature.name, signature.key_id): signature
            for signature in (*self.signatures, *signatures)
        }
        return replace(self, signatures=tuple(by_key.values()))

    @property
    def is_cosigned(self) -> bool:
        return any(signature.name != self.origin for signature in self.signatures)

    @property
    def text(self) -> str:
        """The part of the note that is signed: the origin, the tree size and the root hash."""
        return f"{self.origin}\n{self.size}\n{base64_line(self.root)}"

    @property
    def signature_lines(self) -> str:
        return "".join(signature.line for signature in self.signatures)

    @property
    def note(self) -> str:
        return f"{self.text}\n{self.signature_lines}"
