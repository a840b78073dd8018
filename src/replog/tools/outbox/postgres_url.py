"""Translates the PostgreSQL URL of an application into settings for libpq.

SQLAlchemy adds a driver to the scheme, dj-database-url and django-environ have more schemes, and
all of them and Prisma have parameters that libpq rejects.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_to_dict

_URL_PATTERN: Final = re.compile(r"[\w+]+://((?:[^@/]*@)?[^?]*)(?:\?(.*))?", re.DOTALL)
_SSL_MODE_BY_FLAG: Final = {"true": "require", "1": "require", "false": "disable", "0": "disable"}
_MALFORMED: Final = (
    "the PostgreSQL URL is malformed; write postgresql://USER:PASSWORD@HOST:PORT/NAME, and "
    "percent-encode @, / and % in the password (or set PGPASSWORD)"
)


@dataclass(frozen=True, slots=True)
class PostgresUrl:
    """A parsed URL.

    Attributes:
        settings: libpq's connection parameters.
        schema: the schema of the application's tables, if the URL names one.
        ignored_parameters: the names of parameters that only the application's library knows.
    """

    settings: dict[str, str]
    schema: str | None
    ignored_parameters: tuple[str, ...]


def parse_postgres_url(url: str) -> PostgresUrl:
    """Raises: ValueError: the URL is malformed. The text does not quote it."""
    match = _URL_PATTERN.fullmatch(url.strip())
    if match is None:
        raise ValueError(_MALFORMED)
    try:
        address = conninfo_to_dict(f"postgresql://{match[1]}")
    except psycopg.Error, UnicodeError:
        raise ValueError(_MALFORMED) from None
    settings = {name: str(value) for name, value in address.items()}
    # An unescaped @ or / moves part of the password into fields that errors quote.
    if any("@" in settings.get(field, "") for field in ("host", "port", "dbname")):
        raise ValueError(_MALFORMED)
    if re.fullmatch(r"[\d,]*", settings.get("port", "")) is None:
        raise ValueError(_MALFORMED)
    parameters = _parse_query(match[2] or "")
    schema = parameters.pop("schema", None) or parameters.pop("currentSchema", None)
    _translate_tls_parameters(parameters)
    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    ignored = tuple(name for name in parameters if name not in known)
    for name in ignored:
        if "@" in parameters[name]:  # This is the end of a password with an unescaped / and ?.
            raise ValueError(_MALFORMED)
        if re.search("ssl|tls", name, re.IGNORECASE):  # Ignoring it could weaken the connection.
            raise ValueError(
                f"the parameter {name} is not supported; configure TLS with sslmode, sslrootcert, "
                "sslcert and sslkey"
            )
    settings |= {name: value for name, value in parameters.items() if name in known}
    return PostgresUrl(settings, schema, ignored)


def _parse_query(query: str) -> dict[str, str]:
    parameters: dict[str, str] = {}
    hosts: list[str] = []
    for item in filter(None, query.split("&")):
        name, separator, value = item.partition("=")
        # An item without a value may be the part of a password that follows an unescaped &.
        if re.fullmatch(r"[\w.-]+", name) is None or not separator or "%00" in value:
            raise ValueError(_MALFORMED)
        if name == "options":  # SQLAlchemy and Django encode a space as a plus sign.
            value = re.sub(r"(?<=-c)\+|\+(?=-)", " ", value)
        value = unquote(value)
        if name == "host":
            hosts.append(value)
        elif name == "unix_sock":  # pg8000 names the socket, and libpq its directory and port.
            hosts.append(os.path.dirname(value))
            parameters["port"] = value.rpartition(".")[2]
        else:
            parameters[name] = value
    if hosts:  # SQLAlchemy lists several servers as host=a:5432&host=b:5432.
        matches = [re.fullmatch(r"([^/:]+):(\d+)", host) for host in hosts]
        parameters["host"] = ",".join(
            match[1] if match else host for match, host in zip(matches, hosts, strict=True)
        )
        if any(matches):
            parameters["port"] = ",".join(match[2] if match else "" for match in matches)
    return parameters


def _translate_tls_parameters(parameters: dict[str, str]) -> None:
    if (flag := parameters.pop("ssl", None)) is not None:  # asyncpg
        parameters.setdefault("sslmode", _SSL_MODE_BY_FLAG.get(flag.lower(), flag))
    if (flag := parameters.pop("requiressl", None)) is not None:  # libpq's older spelling
        parameters.setdefault("sslmode", "require" if flag.startswith("1") else "prefer")
    # In Prisma, sslcert is the CA. In libpq it is the client's certificate, which needs a key.
    may_have_client_key = (
        bool({"sslkey", "service"} & parameters.keys())
        or bool({"PGSSLKEY", "PGSERVICE"} & os.environ.keys())
        or os.path.exists(os.path.expanduser("~/.postgresql/postgresql.key"))
    )
    if "sslcert" in parameters and "sslrootcert" not in parameters and not may_have_client_key:
        parameters["sslrootcert"] = parameters.pop("sslcert")
    is_strict = parameters.pop("sslaccept", "accept_invalid_certs") != "accept_invalid_certs"
    if is_strict and parameters.get("sslmode") != "disable":
        parameters["sslmode"] = "verify-full"
