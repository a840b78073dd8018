"""Translates the MySQL URL of an application into connection settings.

Laravel, Rails, Prisma, JDBC and SQLAlchemy each spell the parameters in their own way, so names and
keywords are compared in lower case, without `-` and `_`.
"""

from __future__ import annotations

import os
import re
import ssl
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit


class TlsMode(IntEnum):
    """The values of MySQL's `ssl-mode`, from the weakest to the strongest."""

    DISABLED = auto()
    PREFERRED = auto()
    REQUIRED = auto()
    VERIFY_CA = auto()
    VERIFY_IDENTITY = auto()


_SPELLINGS_BY_MODE: Final = {
    TlsMode.DISABLED: "sslmode=disabled sslmode=disable usessl=false ssl=false ssldisabled=true",
    TlsMode.PREFERRED: (
        "sslmode=preferred sslmode=prefer requiressl=false verifyservercertificate=false "
        "sslverify=false sslverifycert=false sslverifyidentity=false ssldisabled=false"
    ),
    TlsMode.REQUIRED: (
        "sslmode=required sslmode=require sslmode=trust usessl=true requiressl=true "
        "sslaccept=acceptinvalidcerts sslcheckhostname=false"
    ),
    TlsMode.VERIFY_CA: "sslmode=verifyca verifyservercertificate=true sslverifycert=true",
    TlsMode.VERIFY_IDENTITY: (
        "sslmode=verifyidentity sslmode=verifyfull sslaccept=strict ssl=true sslverify=true "
        "sslverifyidentity=true sslcheckhostname=true"
    ),
}
_MODE_BY_SPELLING: Final = {
    spelling: mode for mode, text in _SPELLINGS_BY_MODE.items() for spelling in text.split()
}
_SETTINGS: Final = {"user", "password", "socket", "sslca", "sslcert", "sslkey"}
_ALIASES: Final = {
    **dict.fromkeys(("unixsocket", "localsocket", "socketpath"), "socket"),
    "serversslcert": "sslca",
    "username": "user",
}
_ADDRESS_PARAMETERS: Final = {"host", "port", "database", "defaultfile", "readdefaultfile"}
"""If the relay ignored one of these, it could use another database than the application does."""
_TLS_PARAMETER_PATTERN: Final = re.compile("ssl|tls|cert|truststore|keystore|encrypt")
_NUMBERED_TLS_OPTION_PATTERN: Final = re.compile(r"options\[10(0[789]|1[0124])\]")
"""Doctrine takes PDO's TLS options by number, as in `driverOptions[1009]=ca.pem`. The relay cannot
translate them, because the meaning of each number depends on how PHP was built."""
_WRONG_SEPARATOR_PATTERN: Final = re.compile(r"(?i)[;?,\s][\w-]*(ssl|tls|password)[\w-]*=")
_URL_FORM: Final = "mysql://USER:PASSWORD@HOST:PORT/NAME?KEY=VALUE&KEY=VALUE"
_MALFORMED: Final = (
    f"the MySQL URL is malformed; write {_URL_FORM} with one host, and percent-encode the "
    "password (or set MYSQL_PWD)"
)
_UNVERIFIED: Final = (
    "only PHP understands the URL's numbered TLS options, so the relay requires TLS but does not "
    "verify the server; add ssl-ca=FILE for a private authority, or ssl-mode=VERIFY_IDENTITY for "
    "a public one. Name a client certificate in ssl-cert and ssl-key"
)


@dataclass(frozen=True, slots=True)
class MysqlUrl:
    """A parsed URL.

    Attributes:
        tls: None unless `tls_mode` requires TLS.
        ignored_parameters: the names of parameters that only the application's library knows.
        warning: set if the relay's connection is less secure than the application's may be.
    """

    host: str
    port: int
    socket: str | None
    user: str
    password: str = field(repr=False)
    database: str
    tls_mode: TlsMode
    tls: ssl.SSLContext | None
    ignored_parameters: tuple[str, ...]
    warning: str | None

    @property
    def address(self) -> str:
        return self.socket or f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class _Parameters:
    """A URL's query, sorted into the values of `_SETTINGS`, TLS modes, and all other names."""

    settings: dict[str, str]
    tls_modes: list[TlsMode]
    ignored: list[str]


def parse_mysql_url(url: str) -> MysqlUrl:
    """Raises: ValueError: the URL or one of its files is unusable. The text has no password."""
    scheme, _, rest = url.strip().partition("://")
    try:
        unquote(rest).encode()  # The driver needs valid Unicode.
        parts = urlsplit(f"//{rest}", allow_fragments=False)
        port = 3306 if parts.port is None else parts.port
        host = parts.hostname or "localhost"
        host.encode("idna")  # The resolver rejects empty and long labels.
        query = parse_qsl(parts.query.strip("&"), keep_blank_values=True, strict_parsing=True)
    except ValueError:
        raise ValueError(_MALFORMED) from None
    # An unescaped / or a wrong separator moves a password into fields that errors quote, or hides
    # a TLS parameter in the value of another one.
    if (
        port == 0
        or not re.fullmatch(r"[\w.:-]+", host)
        or not re.fullmatch(r"/[^/@=]+", parts.path)
        or _WRONG_SEPARATOR_PATTERN.search(parts.query)
    ):
        raise ValueError(_MALFORMED)
    parameters = _sort_parameters(scheme, query)
    settings = parameters.settings
    user = unquote(parts.username or "") or settings.get("user")
    if not user:
        raise ValueError(f"the MySQL URL has no user; write {_URL_FORM}")
    password = unquote(parts.password or "") or settings.get("password")
    mode = _choose_mode(parameters.tls_modes, settings)
    warning = None
    if mode < TlsMode.REQUIRED and any(_is_numbered_tls_option(*pair) for pair in query):
        mode = TlsMode.REQUIRED
        warning = _UNVERIFIED
    return MysqlUrl(
        host=host,
        port=port,
        socket=settings.get("socket"),
        user=user,
        password=password or os.environ.get("MYSQL_PWD", ""),
        database=unquote(parts.path[1:]),
        tls_mode=mode,
        tls=_create_tls_context(mode, settings) if mode >= TlsMode.REQUIRED else None,
        ignored_parameters=tuple(parameters.ignored),
        warning=warning,
    )


def _sort_parameters(scheme: str, query: list[tuple[str, str]]) -> _Parameters:
    settings = {}
    modes = []
    ignored = []
    for name, value in query:
        key = _ALIASES.get(_fold(name), _fold(name))
        if key == "usessl" and scheme == "jdbc:mariadb":
            key = "ssl"  # MariaDB's connector verifies the server, and MySQL's does not.
        if key in _SETTINGS:
            settings[key] = value
        elif mode := _MODE_BY_SPELLING.get(f"{key}={_fold(value)}"):
            modes.append(mode)
        elif "@" in name + value:  # The name may be a part of the password.
            raise ValueError(_MALFORMED)
        elif key in _ADDRESS_PARAMETERS:
            raise ValueError(f"the parameter {name} is not supported; write {_URL_FORM}")
        elif _TLS_PARAMETER_PATTERN.search(key):  # Ignoring it could weaken TLS.
            raise ValueError(
                f"the parameter {name} or its value is not supported; replace it with "
                "ssl-mode=VERIFY_IDENTITY for verified TLS (or VERIFY_CA, REQUIRED, PREFERRED or "
                "DISABLED). Name a private authority in ssl-ca, and a client certificate in "
                "ssl-cert and ssl-key, as unencrypted PEM files; `openssl pkcs12 -nodes` converts "
                "a PKCS #12 file"
            )
        else:
            ignored.append(name)
    if "sslkey" in settings and "sslcert" not in settings:
        raise ValueError("the parameter ssl-key needs its certificate in ssl-cert")
    if "sslcert" in settings and not settings.keys() & {"sslca", "sslkey"}:
        settings["sslca"] = settings.pop("sslcert")  # In Prisma, sslcert is the authority.
    return _Parameters(settings, modes, ignored)


def _is_numbered_tls_option(name: str, value: str) -> bool:
    """Return whether a parameter is one of PDO's TLS options, and is not turned off."""
    is_off = _fold(value) in {"", "0", "false"}
    return not is_off and _NUMBERED_TLS_OPTION_PATTERN.search(_fold(name)) is not None


def _fold(text: str) -> str:
    return re.sub("[-_]", "", text.lower())


def _choose_mode(modes: list[TlsMode], settings: dict[str, str]) -> TlsMode:
    """Return the strongest mode that any parameter asks for. A file that is named is also used."""
    if "sslca" in settings:
        return max(TlsMode.VERIFY_CA, *modes) if modes else TlsMode.VERIFY_IDENTITY
    if "sslcert" in settings:
        return max([TlsMode.REQUIRED, *modes])
    return max(modes, default=TlsMode.PREFERRED)


def _create_tls_context(mode: TlsMode, settings: dict[str, str]) -> ssl.SSLContext:
    # The default context has strict checks that private authorities often fail.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Anybody can get a certificate from a public authority, so only its name proves anything.
    context.check_hostname = mode is TlsMode.VERIFY_IDENTITY or (
        mode is TlsMode.VERIFY_CA and "sslca" not in settings
    )
    try:
        if mode is TlsMode.REQUIRED:
            context.verify_mode = ssl.CERT_NONE
        elif "sslca" in settings:
            context.load_verify_locations(settings["sslca"])
        else:
            context.load_default_certs()
        if "sslcert" in settings:
            context.load_cert_chain(settings["sslcert"], settings.get("sslkey"), password="")
    except OSError as error:
        files = " or ".join(os.path.abspath(settings[key]) for key in settings if "ssl" in key)
        raise ValueError(f"cannot read {files} as PEM: {error.strerror}") from None
    return context
