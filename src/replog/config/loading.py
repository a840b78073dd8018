"""Loads a node's settings from flags, the environment and a file.

A flag overrides the environment, which overrides the file, which overrides the default.
"""

from __future__ import annotations

import os
import re
import socket
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum

from replog.common.text import mask_url_credentials
from replog.config.addresses import (
    base_url,
    replace_wildcard_host,
)
from replog.config.paths import (
    describe_unlikely_path,
    expand_home,
    holds_log,
)
from replog.config.settings import (
    ALL_SETTINGS,
    DEFAULT_DATA_DIR_VARIABLE,
    ENVIRONMENT_PREFIX,
    PUBLISHED_ON_VARIABLE,
    SETTINGS,
    GivenSettings,
    Role,
    Setting,
    Settings,
)
from replog.core.errors import ConfigurationError, UsageError
from replog.core.write_concern import WriteConcern, copies_needed


class SettingSource(StrEnum):
    """The source of a setting, as worded in errors."""

    FLAG = "the command line"
    ENVIRONMENT = "the environment"
    FILE = "the configuration file"


@dataclass(frozen=True, slots=True)
class RawSetting:
    """A setting's raw text and its source. `label` is the setting's name in that source."""

    text: str
    source: SettingSource
    label: str


class RawSettings:
    """The raw text of each setting. Flags override the environment, which overrides the file."""

    def __init__(
        self,
        *,
        flags: Mapping[str, str | None],
        environment: Mapping[str, str],
        file: Mapping[str, object],
        file_path: str = "",
    ) -> None:
        self._raw: dict[str, RawSetting] = {}
        for setting in ALL_SETTINGS:
            flag = flags.get(setting.name)
            if flag is not None:
                self._raw[setting.name] = RawSetting(flag, SettingSource.FLAG, setting.flag)
            elif not _is_variable_unset(setting, environment):
                text = environment[setting.variable]
                self._raw[setting.name] = RawSetting(
                    text, SettingSource.ENVIRONMENT, setting.variable
                )
            elif setting.name in file:
                text = _toml_value_to_text(file[setting.name])
                self._raw[setting.name] = RawSetting(
                    text, SettingSource.FILE, f"{file_path}: {setting.name}"
                )

    def read(self, setting: Setting) -> object:
        """Return the value of `setting`.

        Raises:
            UsageError: a flag has an invalid value.
            ConfigurationError: the environment or the file has an invalid value.
        """
        raw = self._raw.get(setting.name)
        if raw is None:
            return setting.default
        try:
            return setting.parse(raw.text.strip())
        except ValueError:
            problem = f'got "{mask_url_credentials(raw.text)}", expected {setting.expects}'
            raise setting_error(raw, problem) from None

    def raw(self, name: str) -> RawSetting | None:
        return self._raw.get(name)


def setting_error(raw: RawSetting, problem: str) -> ConfigurationError:
    error_class = UsageError if raw.source is SettingSource.FLAG else ConfigurationError
    return error_class(f"{raw.label} ({raw.source}): {problem}")


def load_settings(
    *,
    flags: Mapping[str, str | None],
    environment: Mapping[str, str],
    config_path: str | None = None,
) -> Settings:
    """Load and validate a node's settings.

    Raises:
        UsageError: a flag is missing or has an invalid value.
        ConfigurationError: another source has an invalid value, or settings conflict.
    """
    file = read_config_file(config_path) if config_path else {}
    raw_settings = RawSettings(
        flags=flags, environment=environment, file=file, file_path=config_path or ""
    )
    values = {setting.name: raw_settings.read(setting) for setting in ALL_SETTINGS}
    default_data_dir = environment.get(DEFAULT_DATA_DIR_VARIABLE) or None
    values["data_dir"] = values["data_dir"] or default_data_dir
    _require(values, SETTINGS["role"])
    given = Settings(**values)  # type: ignore[arg-type]  # `_setting` ties each parser to its type
    _reject_other_roles_settings(raw_settings, given.role)
    if given.tls_cert is None and (raw := raw_settings.raw("tls_key")):
        raise setting_error(
            raw, "without tls_cert, this node would serve plain HTTP. Set both, or neither"
        )
    scheme = "http" if given.tls_cert is None else "https"
    url = given.advertise_url or base_url(scheme, given.host, given.port)
    url = replace_wildcard_host(url, socket.gethostname())
    secondaries = tuple(replace_wildcard_host(url, "127.0.0.1") for url in given.secondaries)
    raw = raw_settings.raw("secondaries")
    if raw is not None and url in secondaries:
        raise setting_error(
            raw, f'got "{url}", which is this node itself; list only the other nodes'
        )
    _require(values, SETTINGS["data_dir"])
    data_dir = expand_home(given.data_dir)
    if raw := raw_settings.raw("data_dir"):
        _reject_unlikely_directory(raw, data_dir)
        is_relative = not os.path.isabs(os.path.expanduser(given.data_dir))
        if is_relative and raw.source is SettingSource.FILE and config_path:
            data_dir = _resolve_relative_directory(raw, data_dir, config_path)
        if default_data_dir:
            _reject_abandoned_log(raw, data_dir, default_data_dir)
    return replace(
        given,
        data_dir=data_dir,
        secondaries=secondaries,
        write_concern=_check_write_concern(given, raw_settings.raw("write_concern")),
        advertise_url=url,
        peer_url=given.peer_url or url,
        sources=_given_settings(raw_settings, file, environment),
    )


def _reject_unlikely_directory(raw: RawSetting, data_dir: str) -> None:
    """Refuse a new directory such as `"/srv/replog"`, whose quotes an environment file has kept."""
    problem = describe_unlikely_path(data_dir)
    if problem and not os.path.lexists(data_dir):
        shown = mask_url_credentials(data_dir) if "://" in data_dir else data_dir
        raise setting_error(
            raw,
            f"{shown} {problem}, so it is a relative path. Write an absolute path, or ./{shown} if "
            "that is intended",
        )


def _resolve_relative_directory(raw: RawSetting, data_dir: str, config_path: str) -> str:
    """Return the directory beside the file if it holds the log, or if the node is started there.

    Otherwise the path stays relative. The node then opens a log that a release before 2.0.0 has
    created under the working directory, but creates none, because its log may be under another one.
    """
    beside_file = os.path.abspath(os.path.join(os.path.dirname(config_path), data_dir))
    if os.path.realpath(data_dir) == os.path.realpath(beside_file):
        return beside_file
    if not holds_log(beside_file):
        return data_dir
    if holds_log(data_dir):
        raise setting_error(
            raw,
            f"both {beside_file} and {os.path.abspath(data_dir)} hold a log. Set data_dir to the "
            "absolute path of the current one",
        )
    return beside_file


def _reject_abandoned_log(raw: RawSetting, data_dir: str, default: str) -> None:
    """Refuse another directory while the default one holds a log, unless a flag names it.

    Up to 1.1.0, the image and the unit overrode the setting, so the node may have been running in
    the default directory. In the other one, it would forget entries that it has acknowledged.
    """
    if raw.source is SettingSource.FLAG or not holds_log(default):
        return
    if not (os.path.exists(data_dir) and os.path.samefile(data_dir, default)):
        raise setting_error(
            raw,
            f"got {data_dir}, but the default directory {default} holds a log, so it is unclear "
            f"which one is current. Set data_dir to {default}, or put the current log in "
            f"{data_dir} and leave none in {default}",
        )


_SERVICE_LINK_PATTERN = re.compile(r"\w*_(SERVICE_(HOST|PORT)|PORT=\w+://|PORT_\d+_)")
"""Matches NAME=VALUE for the variables that Kubernetes sets for a Service."""


def _given_settings(
    raw_settings: RawSettings, file: Mapping[str, object], environment: Mapping[str, str]
) -> GivenSettings:
    given = {setting: raw for setting in ALL_SETTINGS if (raw := raw_settings.raw(setting.name))}
    overridden = tuple(
        (setting.name, raw.label)
        for setting, raw in given.items()
        # Recovery procedures override the role.
        if setting.name != "role" and setting.name in file
        if not _has_value(setting, file[setting.name], raw_settings.read(setting))
    )
    ignored = tuple(
        name
        for name in ignored_variables(environment)
        if not _SERVICE_LINK_PATTERN.match(f"{name}={environment[name]}")
    )
    names = frozenset(setting.name for setting in given)
    flags = frozenset(
        setting.name for setting, raw in given.items() if raw.source is SettingSource.FLAG
    )
    is_tokens_variable_empty = "tokens" not in names and SETTINGS["tokens"].variable in environment
    return GivenSettings(names, overridden, ignored, is_tokens_variable_empty, flags)


def _has_value(setting: Setting, toml_value: object, value: object) -> bool:
    try:
        return setting.parse(_toml_value_to_text(toml_value).strip()) == value
    except ValueError:
        return False


def wants_json_log(
    *, flags: Mapping[str, str | None], environment: Mapping[str, str], config_path: str | None
) -> bool:
    """Return whether the log format is JSON, even if other settings are invalid."""
    file: Mapping[str, object] = {}
    with suppress(ConfigurationError):
        file = _read_toml(config_path) if config_path else {}
    raw = RawSettings(flags=flags, environment=environment, file=file).raw("log_format")
    return raw is not None and raw.text.strip().lower() == "json"


def _read_toml(path: str) -> Mapping[str, object]:
    try:
        with open(path, encoding="utf-8-sig") as stream:
            values: Mapping[str, object] = tomllib.loads(stream.read())
    except OSError as error:
        raise ConfigurationError(f"--config {path}: cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigurationError(
            f"--config {path}: is not UTF-8 text: save it with that encoding"
        ) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"--config {path}: is not valid TOML: {error}") from error
    return values


def read_config_file(path: str) -> Mapping[str, object]:
    """Return the keys and values of a TOML file. Each key must be the name of a setting."""
    values = _read_toml(path)
    names = [setting.name for setting in ALL_SETTINGS]
    for name in values:
        if name not in names:
            raise ConfigurationError(
                f'{path}: "{name}" is not a setting; the settings are {", ".join(names)}'
            )
    return values


def ignored_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the REPLOG_… variables that are set but are not settings.

    They are not an error, because Kubernetes sets some in every container next to a Service
    named "replog" (REPLOG_SERVICE_HOST, REPLOG_PORT_8000_TCP).
    """
    settings = {setting.variable: setting for setting in ALL_SETTINGS}
    other_variables = {
        DEFAULT_DATA_DIR_VARIABLE,
        PUBLISHED_ON_VARIABLE,
        "REPLOG_CA",
        "REPLOG_CONFIG",
        "REPLOG_TOKEN",
        "REPLOG_URL",
        "REPLOG_WEBHOOK_SECRET",
    }
    ignored = []
    for name, text in environment.items():
        if not name.startswith(ENVIRONMENT_PREFIX) or name in other_variables:
            continue
        if name not in settings or (text and _is_variable_unset(settings[name], environment)):
            ignored.append(name)
    return sorted(ignored)


def _is_variable_unset(setting: Setting, environment: Mapping[str, str]) -> bool:
    """Return whether the variable of a setting is missing, or is not meant for the node.

    Compose sets "" for "not set"; a Service named "replog" sets REPLOG_PORT=tcp://10.0.0.1:8000.
    """
    text = environment.get(setting.variable)
    return not text or (setting.name == "port" and "://" in text)


def _toml_value_to_text(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return ",".join(_toml_value_to_text(item) for item in value)
    return str(value)


def _require(values: Mapping[str, object], setting: Setting) -> None:
    if values[setting.name] is None:
        raise UsageError(
            f"{setting.flag} is missing: pass it, set {setting.variable}, or set {setting.name} "
            f"in a file named with --config; expected {setting.expects}"
        )


def _reject_other_roles_settings(raw_settings: RawSettings, role: Role) -> None:
    # Settings of the other role are rejected. If they were ignored, the user would assume that they
    # work.
    master_only = "secondaries", "quorum", "take_over", "accept_loss"
    for name in master_only if role == "secondary" else ("delay",):
        setting = SETTINGS[name]
        raw = raw_settings.raw(name)
        if raw is not None and raw_settings.read(setting) != setting.default:
            raise setting_error(raw, f"a {role} does not accept this setting; remove it")


def _check_write_concern(given: Settings, raw: RawSetting | None) -> WriteConcern | None:
    """Return the default write concern, or None if it is not set.

    A master rejects a value that exceeds the number of nodes, because no append could meet it.
    A secondary that is promoted by a recovery flag may know its nodes only from its log.
    """
    concern = given.write_concern
    nodes = 1 + len(given.secondaries)
    if raw is None or concern is None:
        return None
    is_promoted = nodes == 1 and (given.take_over or given.accept_loss)
    if given.role == "master" and not is_promoted and copies_needed(concern, nodes=nodes) is None:
        raise setting_error(
            raw, f"got {concern}, but this cluster has {nodes} nodes, so no append could succeed"
        )
    return concern
