"""Turns a command line into a service's settings, and refuses what a service cannot do safely.

The command itself checks the values later, in the service's sandbox. Arguments go only into
environment files. A unit file gets only a user and directories, which must match strict patterns.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn
from urllib.parse import unquote

from replog.admin.provisioning import service as machine
from replog.admin.services import environment_file, layout
from replog.admin.services.layout import ClientService, ServiceKind
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.terminal import find_secrets
from replog.common.text import printable, url_credentials
from replog.query.topic_filter import TopicFilter
from replog.storage.mounts import require_mounted
from replog.tools.backup.location import is_bucket, parse_location

HIDDEN_DIRECTORIES: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108
"""The directories that `ProtectHome` and `PrivateTmp` hide."""

_SECRET_HEADER: Final = re.compile(r"(?i)[\w-]*(auth|key|token|secret|cookie|password)[\w-]*\s*:")
_PASSWORD_IN_URL: Final = re.compile(r"(?i)://[^/:]*:.*@|(password|passwd|pwd)\s*=")
_REFUSED_OPTIONS: Final = {
    "the service uses this machine's node, or else REPLOG_URL": ("--url", "--config"),
    "first run the command without `service add` to create the table": ("--init",),
    "a service keeps running": ("--until-empty", "--until-now", "--fail-on-error", "--check"),
    "a service writes to the journal": ("--output", "--json"),
}


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    """The options of `replog service add` itself."""

    user: str | None
    writable: Sequence[str]
    instance: str | None


@dataclass(frozen=True, slots=True)
class ServicePlan:
    """What a command line asks for.

    Attributes:
        settings: the variables that the unit turns into arguments. None selects the default.
        inherited: the variables of this process that the service needs. They may be secret.
        gives_up: whether `--tries` makes the consumer mark entries as failed.
    """

    service: ClientService
    settings: environment_file.Changes
    inherited: Mapping[str, str]
    roles: str
    drop_in: str
    is_webhook: bool = False
    gives_up: bool = False


@dataclass(frozen=True, slots=True)
class CommandWords:
    """A parsed command line, whose values are still as the user wrote them.

    Attributes:
        options: the values of each given option, by its long name. A flag has none.
        topics: what a consumer's `--topic` selects.
    """

    command: str
    arguments: list[str]
    options: dict[str, list[str]]
    topics: TopicFilter | None

    def value(self, option: str) -> str | None:
        return self.options[option][-1] if option in self.options else None

    def option_words(self, *, without: str = "") -> list[str]:
        words = []
        for option, values in self.options.items():
            if option == without:
                continue
            if not values:
                words.append(option)
            for value in values:
                words += [option, value]
        return words


def plan_service(given: CommandWords, options: ServiceOptions) -> ServicePlan:
    """Plan the service that runs the given command. Nothing is changed."""
    for reason, refused in _REFUSED_OPTIONS.items():
        for option in refused:
            if option in given.options:
                fail(f"leave out {option}: {reason}", ExitCode.USAGE)
    if given.command == "consume":
        return _plan_consumer(given, options)
    if given.command == "outbox":
        return _plan_relay(given, options)
    if options.user is not None or options.writable:
        fail("a backup takes neither --user nor --writable", ExitCode.USAGE)
    if is_bucket(given.arguments[0]):
        return _plan_bucket_backup(given, options.instance)
    return _plan_directory_backup(given, options.instance)


def mask_secrets(arguments: str) -> str:
    """Hide the credentials that `add` refuses, which a service that was made by hand may have."""

    def mask_header(match: re.Match[str]) -> str:
        name = _SECRET_HEADER.search(match[0])
        return f"--header '{name[0]} ***'" if name else match[0]

    arguments = re.sub(r"""--header[ =]+('[^']*'|"[^"]*"|\S+)""", mask_header, arguments)
    for url in re.findall(r"\w+://\S+", arguments):
        # The user in a webhook's URL may be an API key, but a database's user is no secret.
        if url.lower().startswith("http") or _PASSWORD_IN_URL.search(url):
            for secret, mask in find_secrets([url], {}).items():
                arguments = arguments.replace(secret, mask)
    return printable(arguments)


# --- the kinds of service -----------------------------------------------------------------------


def _plan_bucket_backup(given: CommandWords, instance: str | None) -> ServicePlan:
    settings = {
        "BUCKET_URL": parse_location(given.arguments[0]),
        "EVERY": given.value("--every"),
        "TRACK": given.value("--track"),
        "METRICS_HOST": given.value("--metrics-host"),
        "METRICS_PORT": _metrics_port(given, instance),
    }
    inherited = _inherit(r"AWS_\w+")
    for name, value in (settings | inherited).items():
        if value and environment_file.needs_quotes(value):
            fail(
                f"{name} must not contain spaces, quotes or backslashes, because a recovery reads "
                "it with `export $(cat bucket.env)`",
                ExitCode.USAGE,
            )
    service = ClientService(ServiceKind.BUCKET, "backup", instance)
    return ServicePlan(service, settings, inherited, "consume,read", _render_drop_in(None, []))


def _plan_directory_backup(given: CommandWords, instance: str | None) -> ServicePlan:
    if others := given.option_words(without="--track"):
        fail(f"leave out {others[0]}: a timer backs up to a directory every minute", ExitCode.USAGE)
    service = ClientService(ServiceKind.DIRECTORY, "backup", instance)
    directory = os.path.normpath(parse_location(given.arguments[0]))
    for reserved in _find_node_directories():
        if Path(directory).resolve().is_relative_to(reserved.resolve()):
            fail(f"{reserved} belongs to the node: choose another directory", ExitCode.USAGE)
    require_mounted(directory)  # In the sandbox, every writable directory looks mounted.
    if directory == service.default_variables()["DIRECTORY"]:
        drop_in = _render_drop_in(None, [])
    else:
        drop_in = _render_drop_in(None, [directory])
        drop_in += f'StateDirectory=\n[Unit]\nRequiresMountsFor="{directory}"\n'
    settings = {"DIRECTORY": directory, "TRACK": given.value("--track")}
    return ServicePlan(service, settings, {}, "consume,read", drop_in)


def _find_node_directories() -> list[Path]:
    """Return those of all clusters, because one user owns them, so a backup could write there."""
    directories = []
    for path in (machine.PATHS.data, machine.PATHS.secrets):
        directories += [path, *path.parent.glob(f"{path.name}@*")]
    return directories


def _plan_relay(given: CommandWords, options: ServiceOptions) -> ServicePlan:
    database = given.arguments[0]
    if _PASSWORD_IN_URL.search(database) or _PASSWORD_IN_URL.search(unquote(database)):
        _refuse_secret("put the password in PGPASSWORD or MYSQL_PWD")
    arguments = given.option_words(without="--metrics-port")
    settings = {
        "DATABASE_URL": database,
        "METRICS_PORT": _metrics_port(given, options.instance),
        "ARGUMENTS": environment_file.join_arguments(arguments) or None,
    }
    service = layout.relay_service(options.instance)
    inherited = {} if database.startswith("sqlite") else _inherit(r"PG[A-Z][A-Z_]*|MYSQL_PWD")
    drop_in = _render_drop_in(options.user, options.writable)
    return ServicePlan(service, settings, inherited, "append", drop_in)


def _plan_consumer(given: CommandWords, options: ServiceOptions) -> ServicePlan:
    name, *command = given.arguments
    service = layout.consumer_service(name, options.instance)
    url = given.value("--post")
    if bool(command) == bool(url):
        fail("give either a command after --, or --post URL", ExitCode.USAGE)
    drop_in = _render_drop_in(options.user, options.writable)
    arguments = given.option_words()
    inherited = {}
    if url:
        _check_webhook(url, given.options.get("--header", []))
        inherited = _inherit("REPLOG_WEBHOOK_SECRET|SSL_CERT_FILE|SSL_CERT_DIR")
    elif options.user in {None, machine.USER}:
        fail(
            f"add --user with the application's user before --. As {machine.USER}, the command "
            "could read the cluster's secrets",
            ExitCode.USAGE,
        )
    else:
        arguments += ["--", *_resolve_command(command)]
    return ServicePlan(
        service,
        {"ARGUMENTS": environment_file.join_arguments(arguments)},
        inherited,
        _consumer_roles(given.topics),
        drop_in,
        is_webhook=bool(url),
        gives_up=given.value("--tries") not in {None, "0"},
    )


def _check_webhook(url: str, headers: list[str]) -> None:
    if url_credentials(url) or any(_SECRET_HEADER.match(header.strip()) for header in headers):
        _refuse_secret("put the credential in a file, and use --header @FILE")
    if find_secrets([url], {}):  # Some receivers accept a token only there.
        print_note("warning: other users of this machine can see the secret in the URL")
    for header in headers:
        if header.startswith("@"):
            _check_visible(header[1:])


def _resolve_command(command: list[str]) -> list[str]:
    """The trial cannot run the command, so it would not notice that every entry fails."""
    program = shutil.which(command[0])
    if program is None:
        fail(f"{command[0]} is missing or not executable", ExitCode.USAGE)
    resolved = [os.path.abspath(program), *command[1:]]
    for word in resolved:
        if os.path.isfile(word):
            _check_visible(word)
    return resolved


def _consumer_roles(topics: TopicFilter | None) -> str:
    """Limit the token to the topics, unless a role cannot express one of them."""
    prefixes = [pattern.text for pattern in topics.patterns] if topics else [""]
    if not all(re.fullmatch(r"[^\s,*]+", prefix) for prefix in prefixes):
        return "consume,read"
    return "consume," + ",".join(f"read:{prefix}" for prefix in prefixes)


def _metrics_port(given: CommandWords, instance: str | None) -> str | None:
    port = given.value("--metrics-port")
    if port is None and instance is not None:
        fail("add --metrics-port, because the first cluster has the usual port", ExitCode.USAGE)
    return port


def _inherit(pattern: str) -> dict[str, str]:
    inherited = {}
    for name, value in sorted(os.environ.items()):
        if value and re.fullmatch(pattern, name, re.ASCII):
            if not value.isprintable():
                fail(f"the variable {name} contains a control character", ExitCode.USAGE)
            inherited[name] = value
    return inherited


def _refuse_secret(advice: str) -> NoReturn:
    fail(f"other users can see a service's arguments: {advice}", ExitCode.USAGE)


# --- the user and the sandbox -------------------------------------------------------------------


def _render_drop_in(user: str | None, writable: Sequence[str]) -> str:
    """Return the service's own settings, which override any edits of a shared unit file."""
    lines = ["[Service]", f"User={user or machine.USER}", "ReadWritePaths="]
    for directory in writable:
        _check_directory(directory)
        lines.append(f'ReadWritePaths="{directory}"')
    if user is not None and user != machine.USER:
        _check_user(user)
        lines.append("RemoveIPC=no")  # A stop would delete the application's shared memory.
    return "\n".join(lines) + "\n"


def _check_user(user: str) -> None:
    if not re.fullmatch(r"[A-Za-z_][\w.@-]*", user, re.ASCII):
        fail(f'--user: got "{printable(user)}", expected the name of a user', ExitCode.USAGE)
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        fail(f"--user: there is no user {user}", ExitCode.USAGE)
    if account.pw_uid == 0:
        fail(f"--user: {user} could read the secrets of all other services", ExitCode.USAGE)


def _check_directory(path: str) -> None:
    if not re.fullmatch(r"/[\w /.@+-]+", path) or ".." in Path(path).parts:
        fail(
            f'got "{printable(path)}", expected the absolute path of a directory, with only '
            "letters, digits, spaces and . _ @ + -",
            ExitCode.USAGE,
        )
    _check_visible(path)
    if not os.path.isdir(path):
        fail(f"there is no directory {path}: create it for the service's user", ExitCode.USAGE)


def _check_visible(path: str) -> None:
    real_path = Path(os.path.realpath(path))
    is_hidden = any(real_path.is_relative_to(hidden) for hidden in HIDDEN_DIRECTORIES)
    if is_hidden or not os.path.isabs(path):
        advice = "give an absolute path outside /home, /root, /tmp and /var/tmp"
        fail(f"the service would not find {path}: {advice}", ExitCode.USAGE)
