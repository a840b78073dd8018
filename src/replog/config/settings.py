"""The definitions of a node's settings.

One table of parsers and descriptions serves all sources, the help and the documentation, so each
error is one line with the setting, its source, the given value and the expected one.
pydantic-settings is not used because its import takes 0.13 s of a 2 s start budget for three nodes,
and its errors span several lines.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, dataclass, field, fields
from types import EllipsisType
from typing import Literal, cast

from replog.config.addresses import (
    parse_host_names,
    parse_node_url,
    parse_node_urls,
)
from replog.config.parsers import (
    MIB,
    choice_parser,
    duration_parser,
    format_setting,
    integer_parser,
    optional_parser,
    parse_boolean,
    parse_consumer_names,
    parse_keep_age,
    parse_keep_bytes,
    parse_nonempty_text,
    parse_token_file,
    parse_write_concern,
    size_parser,
)
from replog.core.write_concern import WriteConcern

ENVIRONMENT_PREFIX = "REPLOG_"

DEFAULT_DATA_DIR_VARIABLE = "REPLOG_DEFAULT_DATA_DIR"
"""The image and the systemd unit set this. Unlike REPLOG_DATA_DIR, it yields to the file."""

PUBLISHED_ON_VARIABLE = "REPLOG_PUBLISHED_ON"
"""The address on which a container's port is published, which a node cannot find out itself."""

DELAY_S_MAX = 3600
"""The longest replication delay that can be injected into a secondary for experiments."""

TIMEOUT_S_MAX = 86_400

Role = Literal["master", "secondary"]
Failover = Literal["off", "new", "on"]
BootstrapQuorum = Literal["majority", "all"]
Quorum = Literal["none", "majority"]
Switch = Literal["on", "off"]
LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["plain", "json"]
AppendLogScope = Literal["master", "all"]
AccessLogScope = Literal["changes", "all"]


@dataclass(frozen=True, slots=True)
class Setting:
    """The definition of one setting.

    Attributes:
        name: the TOML key. The flag uses dashes, and the variable uppercase with a prefix.
        parse: converts text to a value, or raises ValueError.
        expects: describes valid values in an error: "got …, expected …".
        help: plain text for `--help` and docs/reference/configuration.md.
    """

    name: str
    parse: Callable[[str], object]
    expects: str
    default: object
    help: str
    metavar: str

    @property
    def flag(self) -> str:
        return _FLAG_NAME_OVERRIDES.get(self.name, "--" + self.name.replace("_", "-"))

    @property
    def variable(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def default_text(self) -> str:
        if self.metavar == "BYTES" and isinstance(self.default, int):
            return f"{self.default / MIB:g}MiB"
        return format_setting(self.default)


_FLAG_NAME_OVERRIDES = {"secondaries": "--secondary"}
"""The flags that differ from their setting's name. `--secondary` is given once per secondary."""


def _setting[T](
    *,
    parse: Callable[[str], T],
    expects: str,
    help: str,
    default: T | EllipsisType = ...,
    metavar: str = "",
) -> T:
    """Declare a field of `Settings`. One without a default is required, or is derived."""
    metadata = {"parse": parse, "expects": expects, "help": help, "metavar": metavar}
    value = MISSING if default is ... else default
    return cast("T", field(default=value, metadata=metadata))


def _choice_setting[T](
    *, choices: tuple[T, ...], help: str, default: T | EllipsisType = ..., metavar: str = ""
) -> T:
    """Declare a field of `Settings` whose value is one of `choices`."""
    *others, last = map(str, choices)
    parse = choice_parser(*choices)
    expects = f"{', '.join(others)} or {last}"
    return _setting(parse=parse, expects=expects, help=help, default=default, metavar=metavar)


@dataclass(frozen=True, slots=True)
class GivenSettings:
    """What the operator wrote, as opposed to the effective values.

    Attributes:
        given: the names of the settings that any source has set.
        overridden: each key of the file that has lost to another value, with that value's label.
        unknown_variables: the REPLOG_… variables that are not settings.
        is_tokens_variable_empty: REPLOG_TOKENS is empty, and no other source has set `tokens`.
        flags: the names of the settings that the command line has set.
        flag_warnings: what is probably wrong with the command line, such as an empty value.
    """

    given: frozenset[str] = frozenset()
    overridden: tuple[tuple[str, str], ...] = ()
    unknown_variables: tuple[str, ...] = ()
    is_tokens_variable_empty: bool = False
    flags: frozenset[str] = frozenset()
    flag_warnings: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Settings:
    """A node's effective configuration. Each field is also a flag, a variable and a TOML key.

    `write_concern` is None if it was not set. The default then depends on whether the log uses
    failover.
    """

    role: Role = _choice_setting(
        choices=("master", "secondary"),
        help="The role in which the node starts: master or secondary. A secondary does not need "
        "to know any other node.",
    )
    host: str = _setting(
        parse=parse_nonempty_text,
        expects="a host name or an address",
        default="127.0.0.1",
        help="The address to listen on. 0.0.0.0 means all IPv4 addresses, and :: all addresses.",
    )
    port: int = _setting(
        parse=integer_parser(1, 65535),
        expects="a whole number from 1 to 65535",
        default=8000,
        help="The port for both clients and other nodes.",
    )
    data_dir: str = _setting(
        parse=parse_nonempty_text,
        expects="the path of a directory",
        help="The data directory, which is created if necessary. In the configuration file or the "
        "variable, write an absolute path.",
        metavar="DIR",
    )
    secondaries: tuple[str, ...] = _setting(
        parse=parse_node_urls,
        expects="different URLs like http://127.0.0.1:8001, separated by commas",
        default=(),
        help="The URL of a secondary to replicate to. Can be repeated. Master only.",
        metavar="URL",
    )
    write_concern: WriteConcern | None = _setting(
        parse=parse_write_concern,
        expects='a number of nodes (1 or more), "majority" or "all"',
        default="all",
        help="How many nodes must fsync an entry before it is acknowledged, unless the "
        "request sets w. With failover, the default is majority.",
        metavar="W",
    )
    advertise_url: str = _setting(
        parse=parse_node_url,
        expects="a URL like http://127.0.0.1:8000",
        help="The URL at which clients reach this node. Defaults to the host and port. A node "
        "that listens on all addresses advertises its host name by default.",
        metavar="URL",
    )
    peer_url: str = _setting(
        parse=parse_node_url,
        expects="a URL like http://master:8000",
        help="The URL at which other nodes reach this node. Defaults to the advertised URL.",
        metavar="URL",
    )
    quorum: Quorum = _choice_setting(
        choices=("none", "majority"),
        default="none",
        help="With majority, the master rejects appends unless it can reach a majority. This "
        "setting has no effect with failover. Master only.",
    )
    failover: Failover = _choice_setting(
        choices=("off", "new", "on"),
        default="off",
        help="Elect a new master when the master fails: off, new (only for a new log, including "
        "one that was just restored from a backup) or on (also for an existing log). Failover "
        "requires three nodes.",
    )
    bootstrap_quorum: BootstrapQuorum | None = _choice_setting(
        choices=("majority", "all"),
        default=None,
        help="How many nodes must report that they have no log before the first master creates "
        "one: majority or all. With failover, the default is all. A fixed master waits only if "
        "this is set to all.",
        metavar="NODES",
    )
    election_timeout: float = _setting(
        parse=duration_parser(1, 60),
        expects="seconds from 1 to 60, like 5 or 2500ms",
        default=1.6,  # as in `core.timeouts`, whose imports would slow down `replog --help`
        help="How long the master may be silent before another node is elected. The other failure "
        "detection limits derive from this timeout.",
        metavar="SECONDS",
    )
    take_over: bool = _setting(
        parse=parse_boolean,
        expects="true or false, yes or no, 1 or 0",
        default=False,
        help="Force this node to become the master. Applies to one start only.",
    )
    accept_loss: bool = _setting(
        parse=parse_boolean,
        expects="true or false, yes or no, 1 or 0",
        default=False,
        help="Start as master although entries or nodes are lost. This gives up the missing "
        "entries and reuses their ids. Applies to one start only.",
    )
    delay: float = _setting(
        parse=duration_parser(0, DELAY_S_MAX),
        expects=f"seconds from 0 to {DELAY_S_MAX}, like 1.5 or 500ms",
        default=0.0,
        help="How long a secondary holds each batch before storing it, for experiments. "
        "Secondary only.",
        metavar="SECONDS",
    )
    tokens: str | None = _setting(
        parse=parse_token_file,
        expects="the path of a file, or none",
        default=None,
        help="The token file, the same on all nodes. A node that other machines can reach needs "
        "one, or the value none, which gives everybody full access.",
    )
    secrets_dir: str | None = _setting(
        parse=parse_nonempty_text,
        expects="the path of a directory",
        default=None,
        help="A writable directory for the shared tokens and the cluster's CA. It must be "
        "outside the data directory, and requires tokens.",
    )
    tls_cert: str | None = _setting(
        parse=parse_nonempty_text,
        expects="the path of a file",
        default=None,
        help="The file with the PEM certificate chain. When it is set, the node accepts only "
        "HTTPS.",
    )
    tls_key: str | None = _setting(
        parse=parse_nonempty_text,
        expects="the path of a file",
        default=None,
        help="The file with the private key, if it is not in the certificate file. Requires "
        "tls_cert.",
    )
    tls_names: tuple[str, ...] = _setting(
        parse=parse_host_names,
        expects="host names or addresses without a port, separated by commas",
        default=(),
        help="Further names for the certificate that the node issues itself, such as that of a "
        "load balancer.",
        metavar="NAMES",
    )
    log_level: LogLevel = _choice_setting(
        choices=("debug", "info", "warning", "error"),
        default="info",
        help="The minimum level of the messages written to stderr: debug, info, warning or error.",
    )
    log_format: LogFormat = _choice_setting(
        choices=("plain", "json"),
        default="plain",
        help="The log format: plain, or json for one object per line.",
    )
    append_log: AppendLogScope = _choice_setting(
        choices=("master", "all"),
        default="master",
        help="Which nodes log occasional appends: master, or all, with which a secondary logs "
        "that it received, delayed and stored them.",
    )
    access_log: AccessLogScope = _choice_setting(
        choices=("changes", "all"),
        default="changes",
        help="Which requests are logged with their token's name: changes and refusals, or all, "
        "which adds every read of entries.",
    )
    default_timeout: float | None = _setting(
        parse=optional_parser(duration_parser(0, TIMEOUT_S_MAX)),
        expects=f"none, or seconds from 0 to {TIMEOUT_S_MAX}, like 1.5 or 500ms",
        default=None,
        help="How long an append without its own timeout waits before it returns 202. "
        "With none, the append waits indefinitely, and with 0, only until it is committed.",
        metavar="SECONDS",
    )
    message_bytes_max: int = _setting(
        # The largest message must fit into a 32 MiB batch even if JSON escapes every byte as six.
        parse=size_parser(1, 5 * MIB),
        expects="bytes from 1 to 5 MiB, like 1000000, 1MB or 1MiB",
        default=MIB,
        help="The maximum message size, in bytes of UTF-8.",
        metavar="BYTES",
    )
    waiting_appends_max: int = _setting(
        parse=integer_parser(1, 1_000_000),
        expects="a whole number from 1 to 1000000",
        default=10_000,
        help="The maximum number of waiting appends per write concern. Further ones get 503.",
        metavar="N",
    )
    request_bytes_in_flight_max: int = _setting(
        parse=size_parser(MIB, 1024 * MIB),
        expects="bytes from 1 MiB to 1 GiB, like 64000000, 64MB or 64MiB",
        default=64 * MIB,
        help="The maximum total size of request bodies being received. The same limit applies to "
        "the waiting appends of each write concern. Further requests get 503.",
        metavar="BYTES",
    )
    batch_entries_max: int = _setting(
        # Any request within this limit and `batch_bytes_max` fits into one stored batch.
        parse=integer_parser(1, 100_000),
        expects="a whole number from 1 to 100000",
        default=10_000,
        help="The maximum number of entries per request. Larger requests get 413.",
        metavar="N",
    )
    batch_bytes_max: int = _setting(
        parse=size_parser(1, 24 * MIB),
        expects="bytes from 1 to 24 MiB, like 8000000, 8MB or 8MiB",
        default=16 * MIB,
        help="The maximum body size of a batch. Larger requests get 413.",
        metavar="BYTES",
    )
    key_window: int = _setting(
        parse=integer_parser(1, 10_000_000),
        expects="a whole number of entries from 1 to 10000000",
        default=100_000,
        help="How many recent entries have their idempotency keys remembered. Each key uses "
        "about 250 bytes of memory on the master. With failover, every node also needs about "
        "100 bytes for a key as long as a UUID.",
        metavar="N",
    )
    keep_age: float | None = _setting(
        parse=optional_parser(parse_keep_age),
        expects="none, or 600s to 100y with the unit s, h, d, w or y (not months), like 30d",
        default=None,
        help="Delete entries older than this, such as 30d or 7y. Use the same value on all nodes.",
        metavar="DURATION",
    )
    keep_bytes: int | None = _setting(
        parse=optional_parser(parse_keep_bytes),
        expects="none, or a size with its unit, like 500MB or 20GiB",
        default=None,
        help="Delete the oldest segments, keeping at least this much, such as 20GiB.",
        metavar="BYTES",
    )
    keep_entries: int | None = _setting(
        parse=optional_parser(integer_parser(1, 2**53)),
        expects="none, or a whole number of 1 or more",
        default=None,
        help="Delete the oldest segments, keeping at least this many entries.",
        metavar="N",
    )
    keep_for: tuple[str, ...] = _setting(
        parse=parse_consumer_names,
        expects="none, or consumer names like backup:offsite, separated by commas",
        default=(),
        help="Keep entries beyond the limits until these consumers have processed them. "
        "Retention always waits for each backup with --track.",
        metavar="NAMES",
    )
    field_index: Switch = _choice_setting(
        choices=("on", "off"),
        default="on",
        help=(
            "Index JSON fields and authors once a search needs the index. With off, the node "
            "deletes the index when it starts, and searches scan the log. Nodes may differ."
        ),
        metavar="on|off",
    )
    followers_max: int = _setting(
        parse=integer_parser(1, 100_000),
        expects="a whole number from 1 to 100000",
        default=2_000,
        help="The maximum number of open streams and long polls. Further ones get 503.",
        metavar="N",
    )
    append_bytes_per_minute: int | None = _setting(
        parse=optional_parser(size_parser(1, 2**53)),
        expects="none, or at least 1 byte, like 500KB or 10MiB",
        default=None,
        help="How much each token name with a topic prefix may append through this node per "
        "minute. Further appends get 429.",
        metavar="BYTES",
    )
    sources: GivenSettings = field(default=GivenSettings(), compare=False)


SETTINGS = {
    item.name: Setting(item.name, default=getattr(Settings, item.name, None), **item.metadata)
    for item in fields(Settings)
    if item.metadata
}
ALL_SETTINGS = tuple(SETTINGS.values())
