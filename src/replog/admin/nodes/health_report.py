"""A node's response to `GET /health`: the client's status, with the fields for administration.

Import this module lazily, because it loads the client, which would slow down `--help`.
"""

from __future__ import annotations

import msgspec

from replog.client.results import NodeStatus, Reach


class Voting(Reach, frozen=True, kw_only=True):
    """`log_epoch` is the epoch of this voter's last batch."""

    log_epoch: int | None = None


class HealthReport(NodeStatus, frozen=True, kw_only=True):
    """What a node reports about itself.

    Attributes:
        url: the URL at which the node was reached.
        body: the response as the node sent it; JSON null if the node was not reached.
    """

    voting: Voting | None = None
    last_epoch: int = 0
    settings: dict[str, str] = msgspec.field(default_factory=dict)
    tokens_error: str | None = None
    shares_tokens: bool = False
    trim_paused_code: str | None = None
    certificate_error: str | None = None
    certificate_error_codes: tuple[str, ...] = ()
    body: bytes = b"null"

    @property
    def log_epoch(self) -> int:
        """The epoch of a voter's last batch, or 0 if it is not reported."""
        return (self.voting.log_epoch if self.voting else None) or 0

    @property
    def certificate_problems(self) -> dict[str, str]:
        """The code of each problem, by its text."""
        lines = (self.certificate_error or "").splitlines()
        return dict(zip(lines, self.certificate_error_codes, strict=True))
