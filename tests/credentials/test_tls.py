"""A node refuses unusable certificate files with the cause, and reports a chain that ends soon."""

import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from replog.core.errors import ConfigurationError
from replog.credentials import tls
from replog.credentials.tls import Certificate
from tests.support.chains import PEM, issue
from tests.support.variants import slow_except

HOST = "a.example"
ROOT = issue("root")
MIDDLE = issue("middle", ROOT)
GOOD = issue(HOST, MIDDLE, host=HOST)
NEXT = issue(HOST, MIDDLE, host=HOST)
CHAIN = NEXT.pem + MIDDLE.pem


def files(leaf, *issuers):
    return leaf.pem + b"".join(issuer.pem for issuer in issuers), leaf.key_pem


def under(middle):
    return files(issue(HOST, middle, host=HOST), middle)


def encode_key(key, form=serialization.PrivateFormat.PKCS8, password=None):
    cipher = serialization.BestAvailableEncryption(password) if password else None
    return key.private_bytes(PEM, form, cipher or serialization.NoEncryption())


def damaged(pem):
    first, _, *rest = pem.splitlines(keepends=True)
    return b"".join([first, *rest])


UNUSABLE = {
    "expired": (*files(issue(HOST, ROOT, host=HOST, days=(-9, -1))), "certificate expired on"),
    "future": (*files(issue(HOST, ROOT, host=HOST, days=(1, 90))), "is not valid before"),
    "expired CA": (*under(issue("old", ROOT, days=(-9, -1))), '"old" expired on'),
    "future CA": (*under(issue("new", ROOT, days=(1, 90))), '"new" is not valid before'),
    "other key": (CHAIN, GOOD.key_pem, "key.pem: the private key does not match"),
    "other key type": (CHAIN, encode_key(ed25519.Ed25519PrivateKey.generate()), "does not match"),
    "wrong order": (MIDDLE.pem + NEXT.pem, NEXT.key_pem, "does not match the first"),
    "encrypted": (CHAIN, encode_key(NEXT.key, password=b"x"), "key.pem: .* is encrypted"),
    "empty certificate": (b"", NEXT.key_pem, "cert.pem: the file is empty"),
    "empty key": (CHAIN, b"\n", "key.pem: the file is empty"),
    "half a certificate": (NEXT.pem[:200], NEXT.key_pem, "cert.pem: the file is incomplete"),
    "half a chain": (CHAIN[:-200], NEXT.key_pem, "cert.pem: the file is incomplete"),
    "half a boundary": (NEXT.pem + b"-----BEG", NEXT.key_pem, "cert.pem: the file is incomplete"),
    "half a key": (CHAIN, NEXT.key_pem[:100], "key.pem: the file is incomplete"),
    "damaged certificate": (damaged(CHAIN), NEXT.key_pem, "cert.pem: .* is damaged"),
    "damaged key": (CHAIN, damaged(NEXT.key_pem), "key.pem: .* is damaged"),
    "DER": (NEXT.der, NEXT.key_pem, "cert.pem: the file is not in PEM format"),
    "SSH key": (CHAIN, encode_key(NEXT.key, serialization.PrivateFormat.OpenSSH), "only: OPENSSH"),
    "swapped": (NEXT.key_pem, CHAIN, "cert.pem: the file has no certificate"),
    "no key": (CHAIN, CHAIN, "key.pem: the file has no private key"),
    "missing": (CHAIN, None, "key.pem: cannot be read: No such file"),
}
LOCKING_OUT = {
    "other name": (*files(issue(HOST, ROOT, host="b.example")), "does not list a.example"),
    "other CA": (*files(issue(HOST, issue("other"), host=HOST)), "nodes would reject"),
    "no intermediate": (*files(NEXT), "nodes would reject"),
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tls, "_cluster_cas", set())
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    Path("ca.pem").write_bytes(ROOT.pem)


def write(cert, key):
    Path("cert.pem").write_bytes(cert)
    Path("key.pem").unlink(missing_ok=True)
    if key is not None:
        Path("key.pem").write_bytes(key)


def load(cert, key, **options):
    write(cert, key)
    return Certificate("cert.pem", "key.pem", host=HOST, **options)


@pytest.mark.parametrize("case", UNUSABLE)
def test_unusable_files_stop_the_start_with_their_cause(case):
    cert, key, cause = UNUSABLE[case]
    with pytest.raises(ConfigurationError, match=cause):
        load(cert, key)


@pytest.mark.parametrize(
    "case",
    slow_except(
        UNUSABLE | LOCKING_OUT, "expired", "other key", "half a chain", "missing", "other name"
    ),
)
def test_unusable_files_never_replace_working_ones(case, caplog):
    cert, key, cause = (UNUSABLE | LOCKING_OUT)[case]
    certificate = load(*files(GOOD, MIDDLE))
    context = certificate.context
    write(cert, key)
    certificate.reload()
    certificate.reload()
    assert certificate.context is context
    assert re.search(cause, certificate.error)
    assert caplog.messages == [certificate.error]
    write(CHAIN, NEXT.key_pem)
    certificate.reload()
    assert (certificate.context is context, certificate.error) == (False, None)


def test_refused_certificate_is_used_once_it_becomes_valid(monkeypatch):
    Path("ca.pem").write_bytes(issue("unrelated").pem)
    certificate = load(*files(GOOD, MIDDLE))
    context = certificate.context
    write(*UNUSABLE["future"][:2])
    certificate.reload()
    later = time.time() + timedelta(days=2).total_seconds()
    monkeypatch.setattr(time, "time", lambda: later)
    certificate.reload()
    assert (certificate.context is context, certificate.error) == (False, None)


@pytest.mark.parametrize("ending", ["root", "middle", "leaf"])
def test_first_expiry_of_the_chain_is_reported_and_logged_once(ending, caplog):
    days = dict.fromkeys(("root", "middle", "leaf"), (-1, 365)) | {ending: (-1, 3)}
    root = issue("root", days=days["root"])
    middle = issue("middle", root, days=days["middle"])
    Path("ca.pem").write_bytes(root.pem)
    certificate = load(*files(issue("leaf", middle, host=HOST, days=days["leaf"]), middle))
    certificate.reload()
    expiry = datetime.fromtimestamp(certificate.expires_s, UTC)
    assert (expiry - datetime.now(UTC)).days == 2
    name = "the certificate" if ending == "leaf" else f'"{ending}"'
    assert f"{name} expires on {expiry:%Y-%m-%d}" in certificate.error
    assert caplog.messages == [certificate.error]


def test_certificate_that_ages_in_place_is_reported(monkeypatch):
    certificate = load(*files(issue(HOST, ROOT, host=HOST, days=(-1, 20))))
    assert certificate.error is None
    later = time.time() + timedelta(days=7).total_seconds()
    monkeypatch.setattr(time, "time", lambda: later)
    certificate.reload()
    assert "expires on" in certificate.error


def test_expired_certificates_that_no_client_needs_are_ignored():
    cross_signed = issue("root", issue("former root"), days=(-9, -1))
    Path("ca.pem").write_bytes(issue("unrelated", days=(-9, -1)).pem + ROOT.pem)
    assert load(*files(GOOD, MIDDLE, cross_signed)).error is None


def test_unlisted_host_is_checked_again_only_when_the_files_change(monkeypatch):
    certificate = load(*files(issue(HOST, ROOT, host="b.example")))
    handshake = Mock(wraps=tls._handshake)
    monkeypatch.setattr(tls, "_handshake", handshake)
    certificate.reload()
    assert (certificate.error_codes, handshake.call_count) == (("unlisted-host",), 0)

    for name, data in zip(("cert.pem", "key.pem"), files(GOOD, MIDDLE), strict=True):
        Path(name).write_bytes(data)
    certificate.reload()
    assert certificate.error is None


def test_name_for_clients_is_only_logged_because_a_proxy_may_serve_it(caplog):
    assert load(*files(GOOD, MIDDLE), client_host="proxy.example").error is None
    assert "does not list proxy.example" in caplog.text
