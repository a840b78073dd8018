"""How a node's settings differ from the defaults, and from those of other nodes."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from replog.common.durations import (
    spell_duration,
)
from replog.config.addresses import (
    base_url,
    replace_wildcard_host,
)
from replog.config.parsers import (
    format_setting,
)
from replog.config.settings import (
    ALL_SETTINGS,
    Settings,
)

_CAPACITY_LIMITS = ("waiting_appends_max", "request_bytes_in_flight_max", "followers_max")
"""The limits that may differ for a good reason, such as the size of a machine."""

_DURATIONS = ("default_timeout", "election_timeout", "keep_age")
"""The cluster-wide settings that nodes report as a number of seconds."""


def cluster_wide_settings(settings: Settings) -> dict[str, str]:
    """Return the settings that should be equal on all nodes, because any may become the master."""
    names = (
        "write_concern", "default_timeout", "message_bytes_max", "batch_entries_max",
        "batch_bytes_max", "key_window", "keep_age", "keep_bytes", "keep_entries", "keep_for",
        "election_timeout", "append_bytes_per_minute", *_CAPACITY_LIMITS,
    )  # fmt: skip
    return {name: format_setting(getattr(settings, name)) for name in names}


@dataclass(frozen=True, slots=True)
class SettingDifference:
    """A setting whose value on one node is not that of another node."""

    name: str
    value: str
    other_value: str
    advice: str
    needs_action: bool

    def describe(self, other_url: str) -> str:
        own = self._assignment(self.value)
        other = self._assignment(self.other_value)
        return f"has {own}, but {other_url} has {other}"

    def _assignment(self, value: str) -> str:
        if self.name in _DURATIONS:
            with suppress(ValueError):  # The value may be `none`.
                value = spell_duration(float(value))
        return f"{self.name} = {value}"


def differing_settings(
    own: Mapping[str, str], other: Mapping[str, str], *, has_failover: bool
) -> Iterator[SettingDifference]:
    """Compare two results of `cluster_wide_settings`. Without failover, `other` is the master's.

    A setting that one of the releases does not report is skipped.
    """
    for name in sorted(own.keys() & other.keys()):
        value = own[name]
        other_value = other[name]
        if name == "write_concern":
            if value == "none" and not has_failover:
                continue
            default = "majority" if has_failover else "all"
            value, other_value = (default if v == "none" else v for v in (value, other_value))
        if value == other_value:
            continue
        advice = "use one value on all nodes, or the value will change when the master changes"
        if not has_failover and name in {"write_concern", "default_timeout", "key_window"}:
            advice = "it has no effect on a secondary: use one value on all nodes"
        is_capacity = name in _CAPACITY_LIMITS
        yield SettingDifference(name, value, other_value, advice, has_failover and not is_capacity)


def non_default_settings(settings: Settings) -> dict[str, object]:
    """Return the settings that differ from their defaults, by name."""
    scheme = "http" if settings.tls_cert is None else "https"
    url = base_url(scheme, settings.host, settings.port)
    defaults = {setting.name: setting.default for setting in ALL_SETTINGS} | {
        "advertise_url": replace_wildcard_host(url, socket.gethostname()),
        "peer_url": settings.advertise_url,
        "write_concern": None,
    }
    values = {name: getattr(settings, name) for name in defaults}
    return {name: value for name, value in values.items() if value != defaults[name]}
