"""The cluster's certificate authority (CA), with which each node issues its own certificate.

Renewal needs no network, so it also works after the certificate has expired.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from replog.credentials.files import CA_CERTIFICATES, CA_KEY, NODE_CERTIFICATE, write_secret

log = logging.getLogger("replog.serve")

CA_LIFETIME: Final = timedelta(days=20 * 365)
LIFETIME: Final = timedelta(days=90)
RENEW_BEFORE: Final = timedelta(days=60)
CLOCK_SKEW_MAX: Final = timedelta(days=1)
"""Certificates are backdated by this much, so that a machine with a slow clock accepts them."""

_PEM: Final = serialization.Encoding.PEM
_PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A CA's certificate and the key that signs with it."""

    certificate: x509.Certificate
    key: _PrivateKey = field(repr=False)

    @classmethod
    def create(cls) -> CertificateAuthority:
        # The names of the old and the new CA must differ while one replaces the other.
        name = _common_name(f"replog cluster {secrets.token_hex(4)}")
        key = _generate_key()
        builder = _start_certificate(name, key, CA_LIFETIME, is_ca=True)
        return cls(builder.issuer_name(name).sign(key, hashes.SHA256()), key)

    @classmethod
    def parse(cls, certificates_pem: bytes, key_pem: bytes) -> CertificateAuthority:
        """Return the CA among the certificates that has this key. Raises `ValueError`."""
        key = _parse_key(key_pem)
        for certificate in x509.load_pem_x509_certificates(certificates_pem):
            if certificate.public_key() == key.public_key():
                return cls(certificate, key)
        raise ValueError(f"{CA_KEY} belongs to no certificate in {CA_CERTIFICATES}")

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(_PEM)

    @property
    def key_pem(self) -> bytes:
        return _encode_key(self.key)

    def issue(self, hosts: Collection[str], lifetime: timedelta = LIFETIME) -> bytes:
        """Return a server certificate for `hosts` and localhost, followed by its new key."""
        key = _generate_key()
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        certificate = (
            _start_certificate(_common_name("replog node"), key, lifetime, is_ca=False)
            .issuer_name(self.certificate.subject)
            .add_extension(_alternative_names(hosts), critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(issuer, critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return certificate.public_bytes(_PEM) + _encode_key(key)

    def is_current(self, pem: bytes, hosts: Collection[str]) -> bool:
        """Return whether `pem` is an intact result of `issue` that is not yet due for renewal."""
        try:
            certificate = x509.load_pem_x509_certificate(pem)
            certificate.verify_directly_issued_by(self.certificate)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            key = _parse_key(pem)
        except ValueError, InvalidSignature, x509.ExtensionNotFound:
            return False
        renewal_time = certificate.not_valid_after_utc - RENEW_BEFORE
        return (
            certificate.not_valid_before_utc <= datetime.now(UTC) < renewal_time
            and names.value == _alternative_names(hosts)
            and certificate.public_key() == key.public_key()
        )


class CertificateRenewer:
    """Keeps the node's certificate in a secrets directory current.

    Attributes:
        error: why the last call of `renew` failed, or that the CA expires soon, or None.
    """

    def __init__(self, directory: Path, hosts: Collection[str]) -> None:
        self._directory = directory
        self._hosts = hosts
        self.error: str | None = None

    def renew(self) -> None:
        """Issue a certificate if one is due. A failure is logged once, and changes no file."""
        path = self._directory / NODE_CERTIFICATE
        try:
            authority = CertificateAuthority.parse(
                (self._directory / CA_CERTIFICATES).read_bytes(),
                (self._directory / CA_KEY).read_bytes(),
            )
            if not (path.exists() and authority.is_current(path.read_bytes(), self._hosts)):
                write_secret(path, authority.issue(self._hosts), for_directory_owner=True)
                log.info("issued a certificate for %s", ", ".join(sorted(self._hosts)))
        except (OSError, ValueError) as cause:
            self._report(f"cannot issue {path}: {cause}")
            return
        expiry = authority.certificate.not_valid_after_utc
        if expiry - RENEW_BEFORE < datetime.now(UTC):
            self._report(f"the cluster's CA is valid only until {expiry:%Y-%m-%d}: replace it")
        else:
            self.error = None

    def _report(self, error: str) -> None:
        if error != self.error:
            log.error("%s", error)
        self.error = error


def _start_certificate(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, lifetime: timedelta, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder with the extensions that Python's strict verification needs."""
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_MAX)
        .not_valid_after(now + lifetime)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _alternative_names(hosts: Collection[str]) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = []
    for host in sorted({*hosts, "localhost"}):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host.encode("idna").decode()))
    return x509.SubjectAlternativeName(names)


def _generate_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _encode_key(key: _PrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _parse_key(pem: bytes) -> _PrivateKey:
    problem = "the private key is damaged, encrypted, or neither EC nor RSA"
    try:
        key = serialization.load_pem_private_key(pem, None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ValueError(problem) from None  # The library's message may quote the key.
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError(problem)  # noqa: TRY004 - the file is wrong, not the argument
    return key
