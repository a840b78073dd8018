"""Refuse a start that would expose the log, or that could begin a second one.

The checks write nothing, and must run before the data directory is opened. The previous release can
then still start after a refusal.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from replog.config.addresses import is_loopback
from replog.config.paths import holds_log
from replog.config.settings import PUBLISHED_ON_VARIABLE, Settings
from replog.core.errors import ConfigurationError
from replog.storage.files import PosixFilesystem

TOKENS_USED_NAME: Final = "tokens.used"
"""This empty file records that the node has run with tokens."""

_TOKENS_ADVICE: Final = (
    "Set tokens (--tokens or REPLOG_TOKENS) to a token file, as in docs/operations/token-files.md. "
    "To give full access to everybody who can reach the node, set tokens to none"
)

_log = logging.getLogger("replog.node")


def require_tokens(
    settings: Settings, environment: Mapping[str, str], addresses: Iterable[str]
) -> None:
    """Refuse to run without the setting `tokens`, unless only this machine can connect.

    Safety: a node that has used tokens needs the setting on loopback too, because a proxy may
    forward other machines' requests to it.

    Args:
        addresses: the IP addresses on which the node listens.

    Raises:
        ConfigurationError: the setting is needed.
    """
    if "tokens" in settings.sources.given:
        return
    if os.path.exists(os.path.join(settings.data_dir, TOKENS_USED_NAME)):
        raise ConfigurationError(f"this node has used tokens, but now has none. {_TOKENS_ADVICE}")
    is_published_on_loopback = is_loopback(environment.get(PUBLISHED_ON_VARIABLE, ""))
    if not is_published_on_loopback and not all(map(is_loopback, addresses)):
        raise ConfigurationError(
            f"this node would listen on {settings.host} without tokens. {_TOKENS_ADVICE}. For a "
            "container whose port is published on loopback only, set "
            f"{PUBLISHED_ON_VARIABLE}=127.0.0.1"
        )


def remember_tokens(settings: Settings) -> None:
    """Record that the node uses tokens. A full disk must not keep it from starting."""
    path = os.path.join(settings.data_dir, TOKENS_USED_NAME)
    if settings.tokens is None or os.path.exists(path):
        return
    try:
        Path(path).touch(PosixFilesystem.file_mode)
    except OSError as error:
        _log.warning("%s cannot be written (%s); the next start tries again", path, error.strerror)


def depends_on_working_directory(settings: Settings) -> bool:
    """Return whether a start with the same settings from another directory would miss the log.

    A flag does not count, because it is typed in the working directory.
    """
    return not os.path.isabs(settings.data_dir) and "data_dir" not in settings.sources.flags


def require_fixed_directory(settings: Settings) -> None:
    """Refuse to create a log in a directory that depends on where the node was started.

    Raises:
        ConfigurationError: the node may have a log under another working directory.
    """
    if depends_on_working_directory(settings) and not holds_log(settings.data_dir):
        raise ConfigurationError(
            f"data_dir is the relative path {settings.data_dir}, and "
            f"{os.path.abspath(settings.data_dir)} holds no log. Set data_dir or "
            "REPLOG_DATA_DIR to the absolute path of the node's log, or of the directory for a new "
            "one"
        )
