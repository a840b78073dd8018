"""A node's TLS certificate and the CAs that it trusts, both reloaded when their files change.

Open connections keep the certificate that they started with.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
import time
from base64 import b64decode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NoReturn, Protocol

from replog.core.errors import ConfigurationError

log = logging.getLogger("replog.http")

_X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name."""

_INLINE_CA_PREFIX: Final = "base64:"

EXPIRY_WARNING_S: Final = 14 * 24 * 3600
"""How long before its expiry a certificate is reported, as by the alert ReplogCertificateEnds."""

_cluster_cas: set[str] = set()


def trust_cluster_ca(path: str) -> None:
    """Make `peer_context` trust the CA certificates in this file, for the rest of the process."""
    _cluster_cas.add(path)


def peer_context() -> ssl.SSLContext:
    """Return the context for connections to nodes.

    It trusts Python's default CAs (or SSL_CERT_FILE), those in REPLOG_CA, and the cluster's CA.

    Raises:
        OSError: a CA certificate cannot be loaded.
    """
    cas = tuple(filter(None, (os.environ.get("REPLOG_CA"), *_cluster_cas)))
    system = ssl.get_default_verify_paths()
    paths = filter(None, (system.cafile, system.capath, *cas))
    return _load_peer_context(cas, tuple((path, _modified_ns(path)) for path in paths))


def _modified_ns(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


@lru_cache(maxsize=1)
def _load_peer_context(cas: tuple[str, ...], versions: object) -> ssl.SSLContext:
    del versions  # Only part of the cache key. Loading the system's CAs blocks for 30 ms.
    context = ssl.create_default_context()
    for ca in cas:
        is_inline = ca.startswith(_INLINE_CA_PREFIX)
        try:
            if is_inline:
                context.load_verify_locations(cadata=b64decode(ca.removeprefix(_INLINE_CA_PREFIX)))
            elif os.path.isdir(ca):
                context.load_verify_locations(capath=ca)
            else:
                context.load_verify_locations(cafile=ca)
        except (OSError, ValueError) as error:
            source = "REPLOG_CA" if is_inline else ca
            raise OSError(f"cannot read CA certificates from {source}: {error}") from error
    return context


class Renewer(Protocol):
    """Rewrites a certificate's file when it is due."""

    error: str | None

    def renew(self) -> None: ...


# --- certificate chains ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ChainLink:
    """One certificate of a chain. Its validity is in Unix time."""

    subject: str
    issuer: str
    starts_s: float
    expires_s: float

    @classmethod
    def parse(cls, fields: Mapping[str, object]) -> ChainLink:
        """Convert a result of `getpeercert` or `get_ca_certs`."""
        return cls(
            _format_name(fields.get("subject")),
            _format_name(fields.get("issuer")),
            float(ssl.cert_time_to_seconds(str(fields["notBefore"]))),
            float(ssl.cert_time_to_seconds(str(fields["notAfter"]))),
        )

    @property
    def is_root(self) -> bool:
        return self.subject == self.issuer


def _format_name(name: object) -> str:
    parts = name if isinstance(name, tuple) else ()
    return ", ".join(value for part in parts for _, value in part)


def trusted_cas(context: ssl.SSLContext) -> list[ChainLink]:
    """Return the CAs of `context`. Those in a directory appear once a handshake has used them."""
    return [ChainLink.parse(fields) for fields in context.get_ca_certs()]


def build_chain(
    leaf: ChainLink, sent: Sequence[ChainLink], trusted: Sequence[ChainLink]
) -> list[ChainLink]:
    """Return `leaf` and its issuers, as far as they are known. Issuers are matched by name.

    Like a client, prefer a trusted root to a CA that the server has `sent`, and a renewed CA to its
    predecessor. An expired cross-signature that nobody needs is therefore not part of the chain.
    """
    chain = [leaf]
    now = time.time()
    roots = [ca for ca in trusted if ca.is_root]
    while len(chain) == 1 or not chain[-1].is_root:
        found = (
            [ca for ca in cas if ca.subject == chain[-1].issuer] for cas in (roots, sent, trusted)
        )
        issuers: list[ChainLink] = next(filter(None, found), [])
        best = max(issuers, key=lambda ca: (ca.starts_s <= now, ca.expires_s), default=None)
        if best is None or best in chain or leaf in issuers:
            break
        chain.append(best)
    return chain


def describe_validity(chain: Sequence[ChainLink], *, within_s: float) -> dict[ChainLink, str]:
    """Describe each certificate that is not valid now, or expires within `within_s`."""
    problems = {}
    now = time.time()
    for link in chain:
        name = "the certificate" if link is chain[0] else f'the CA certificate "{link.subject}"'
        if now < link.starts_s:
            problems[link] = (
                f"{name} is not valid before {_format_time(link.starts_s)}, unless this machine's "
                "clock is wrong"
            )
        elif link.expires_s < now + within_s:
            verb = "expired" if link.expires_s < now else "expires"
            problems[link] = f"{name} {verb} on {_format_time(link.expires_s)}"
    return problems


def _format_time(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d at %H:%M UTC", time.gmtime(unix_s))


# --- the node's certificate -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _LoadedFiles:
    """A certificate and key that belong together.

    Attributes:
        data: the contents of the files.
        sent: the CA certificates in the certificate file.
    """

    data: tuple[bytes, ...]
    context: ssl.SSLContext
    leaf: ChainLink
    sent: Sequence[ChainLink]

    def chain(self) -> list[ChainLink]:
        """Return the chain, up to the CA that this node trusts for it, if there is one."""
        trusted: Sequence[ChainLink] = ()
        with suppress(OSError):  # `Certificate` reports unreadable CAs.
            trusted = _cas_after_handshake(self.context, peer_context())
        return build_chain(self.leaf, self.sent, trusted)

    def rejection(self, host: str) -> str | None:
        """Return why a node with this one's CAs could not connect to `host`, or None."""
        try:
            _handshake(self.context, peer_context(), host)
        except OSError as error:
            return _describe_ssl_error(error)
        return None

    def lists(self, host: str) -> bool:
        try:
            _handshake(self.context, _client_that_trusts(self.data[0], checks_name=True), host)
        except ssl.SSLError:
            return False
        return True


@lru_cache(maxsize=2)  # Decoding the system's CAs at every reload would stall the event loop.
def _cas_after_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> Sequence[ChainLink]:
    with suppress(ssl.SSLError):
        _handshake(server, client, "localhost")
    return trusted_cas(client)


class Certificate:
    """A certificate and its key. Files that are unusable never replace the ones in use.

    Attributes:
        expires_s: when the first certificate of the chain expires, as Unix time.
    """

    def __init__(
        self,
        cert: str,
        key: str | None,
        *,
        host: str | None = None,
        client_host: str | None = None,
        renewer: Renewer | None = None,
    ) -> None:
        """Load the files. `key` is None if the key is in the certificate file.

        Args:
            host: the name under which other nodes connect, which the certificate should list.
            client_host: the name under which clients connect, possibly to a proxy.
            renewer: called before the files are read, now and on each reload.

        Raises:
            ConfigurationError: the files are unusable. The message gives the cause.
        """
        self._cert = cert
        self._key = key
        self._host = host
        self._client_host = client_host
        self._renewer = renewer
        self._problems: Sequence[str] = ()
        self._use(self._load(self._renew_and_read()))
        self._review(refusal=None)
        self._warn_if_client_host_is_missing()

    @property
    def context(self) -> ssl.SSLContext:
        """The context for new connections. It is replaced on each reload."""
        return self._files.context

    @property
    def error(self) -> str | None:
        """What is wrong with the certificate, or soon will be: one problem per line."""
        renewal_error = self._renewer.error if self._renewer else None
        return "\n".join(filter(None, (*self._problems, renewal_error))) or None

    @property
    def error_codes(self) -> tuple[str, ...]:
        """A code for each line of `error`, which stays the same if the line is reworded."""
        lines = (self.error or "").splitlines()
        return tuple("unlisted-host" if line == self._host_problem else "other" for line in lines)

    @property
    def _host_problem(self) -> str:
        return (
            f"this node advertises {self._host}, which the certificate {self._cert} does not "
            "list, so appends through other nodes fail while this node is the master"
        )

    def reload(self) -> None:
        """Reload the files if they changed, and log each new problem once.

        Refused files are tried again each time, because time or a new CA can make them usable.
        """
        refusal = None
        try:
            data = self._renew_and_read()
            if data != self._files.data:
                files = self._load(data)
                self._require_no_worse(files)
                self._use(files)
                log.warning("%s has changed, and new connections now use it", self._cert)
                self._warn_if_client_host_is_missing()
        except ConfigurationError as error:
            refusal = f"{error}; the previous certificate remains in use"
        self._review(refusal=refusal)

    def _use(self, files: _LoadedFiles) -> None:
        self._files = files
        # The answer takes a handshake, and depends only on the files.
        self._lists_host = self._host is None or files.lists(self._host)

    def _review(self, *, refusal: str | None) -> None:
        chain = self._files.chain()
        self.expires_s = min(link.expires_s for link in chain)
        problems = [
            f"{self._cert}: {problem}"
            for problem in describe_validity(chain, within_s=EXPIRY_WARNING_S).values()
        ]
        if not self._lists_host:
            problems.append(self._host_problem)
        try:
            peer_context()
        except OSError as error:
            problems.append(f"this node cannot open connections to other nodes: {error}")
        for problem in problems:
            if problem not in self._problems:
                log.warning("%s", problem)
        if refusal is not None and refusal not in self._problems:
            log.error("%s", refusal)
        self._problems = problems if refusal is None else [refusal, *problems]

    def _warn_if_client_host_is_missing(self) -> None:
        host = self._client_host
        if host is not None and host != self._host and not self._files.lists(host):
            log.warning(
                "the certificate %s does not list %s, the host of advertise_url, so clients reject "
                "the certificate unless a proxy with its own certificate serves that URL",
                self._cert,
                host,
            )

    def _require_no_worse(self, new: _LoadedFiles) -> None:
        """Refuse files that would lock out nodes or clients that can connect now."""
        old = self._files
        override = "To use the new certificate anyway, restart the node"
        if old.leaf.expires_s < time.time():
            return
        for host in filter(None, (self._host, self._client_host)):
            if old.lists(host) and not new.lists(host):
                _refuse(self._cert, f"the new certificate does not list {host}. {override}")
            if (reason := new.rejection(host)) and not old.rejection(host):
                _refuse(
                    self._cert,
                    f"nodes would reject the new certificate ({reason}). Append its intermediate "
                    f"CAs to the file, or make all nodes trust its CA. {override}",
                )

    def _renew_and_read(self) -> tuple[bytes, ...]:
        if self._renewer is not None:
            self._renewer.renew()
        return self._read()

    def _read(self) -> tuple[bytes, ...]:
        contents = []
        for path in filter(None, (self._cert, self._key)):
            try:
                with open(path, "rb") as stream:
                    contents.append(stream.read())
            except OSError as error:
                _refuse(path, f"cannot be read: {error.strerror}")
        return tuple(contents)

    def _load(self, data: tuple[bytes, ...]) -> _LoadedFiles:
        """Load the files, whose contents are `data`, into a new context.

        Reloading into the active context would briefly leave it with a certificate but no key.
        """
        cert = self._cert
        key = self._key or self._cert
        _require_pem(cert, data[0], "CERTIFICATE")
        _require_pem(key, data[-1], "PRIVATE KEY")
        try:
            client = _client_that_trusts(data[0], checks_name=False)
        except ssl.SSLError, ValueError:
            _refuse(cert, "a certificate in it is damaged")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            # Without `password`, OpenSSL would prompt on the terminal and block.
            context.load_cert_chain(
                cert,
                key,
                password=lambda: _refuse(
                    key, "the private key is encrypted; decrypt it with `openssl pkey`"
                ),
            )
        except OSError as error:
            raise _load_error(error, cert, key) from error
        try:
            leaf = _handshake(context, client, None)
        except ssl.SSLError as error:
            _refuse(cert, f"clients would reject this certificate: {_describe_ssl_error(error)}")
        if self._read() != data:
            _refuse(cert, "the files changed while they were being read")
        files = _LoadedFiles(data, context, leaf, trusted_cas(client))
        for link, problem in describe_validity(files.chain(), within_s=0).items():
            if link is leaf or link in files.sent:  # Other nodes may have a renewed copy of a root.
                _refuse(cert, problem)
        return files


def _refuse(path: str, cause: str) -> NoReturn:
    raise ConfigurationError(f"{path}: {cause}")


_PEM_BOUNDARY: Final = re.compile(rb"-----(BEGIN|END) ([A-Z0-9 ]+)-----")
_PEM_CERTIFICATE: Final = re.compile(
    rb"-----BEGIN ((?:TRUSTED |X509 )?CERTIFICATE)-----.*?-----END \1-----", re.DOTALL
)


def _require_pem(path: str, data: bytes, label: str) -> None:
    """Refuse a file without a complete PEM block whose label ends with `label`.

    OpenSSL reports all of these cases as "PEM lib".
    """
    if not data.strip():
        _refuse(path, "the file is empty")
    boundaries = _PEM_BOUNDARY.findall(data)
    begun = [name.decode() for kind, name in boundaries if kind == b"BEGIN"]
    last_line = data.rstrip().rpartition(b"\n")[2]
    is_cut_in_boundary = b"-----BEGIN ".startswith(last_line[:11]) and b"END" not in last_line
    if 2 * len(begun) != len(boundaries) or is_cut_in_boundary:
        _refuse(path, "the file is incomplete, because it ends or begins inside a PEM block")
    if not begun:
        _refuse(path, "the file is not in PEM format; convert DER or PKCS #12 with openssl")
    if not any(name.endswith(label) and not name.startswith("OPENSSH") for name in begun):
        advice = "; name the key's file in tls_key" if label == "PRIVATE KEY" else ""
        found = ", ".join(dict.fromkeys(begun))
        _refuse(path, f"the file has no {label.lower()} in PEM format, only: {found}{advice}")


def _load_error(error: OSError, cert: str, key: str) -> ConfigurationError:
    reason = getattr(error, "reason", "")
    if reason in {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
        text = f"{key}: the private key does not match the first certificate in {cert}"
    elif reason is None:  # The certificates have been parsed, so "PEM lib" is about the key.
        text = f"{key}: the private key is damaged"
    else:
        text = f"{cert}: cannot load the certificate and its key: {_describe_ssl_error(error)}"
    return ConfigurationError(text)


def _describe_ssl_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    reason = error.reason if isinstance(error, ssl.SSLError) else None
    return reason.lower().replace("_", " ") if reason else str(error)


def _client_that_trusts(pem: bytes, *, checks_name: bool) -> ssl.SSLContext:
    """Return a context that accepts the certificates in `pem`, whatever their issuer and dates."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = checks_name
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _X509_V_FLAG_NO_CHECK_TIME
    for block in _PEM_CERTIFICATE.finditer(pem):
        text = block[0].replace(block[1], b"CERTIFICATE").decode("latin-1")
        client.load_verify_locations(cadata=text if text.isascii() else "")
    return client


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None) -> ChainLink:
    """Connect `client` to `server` in memory, and return the server's certificate.

    `ssl` exposes a certificate's contents only to a client that has verified it.

    Raises:
        ssl.SSLError: the client rejects the certificate.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server, server_hostname=host)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client_end, server_end, client_end):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    fields = client_end.getpeercert()
    assert fields is not None, "the handshake is over"
    return ChainLink.parse(fields)
