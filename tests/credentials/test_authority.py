"""A node issues its own certificate, and renews it whenever it is no longer fit for use."""

from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from replog.core.errors import ConfigurationError
from replog.credentials.authority import CertificateAuthority, CertificateRenewer
from replog.credentials.tls import Certificate, peer_context

HOSTS = {"a.example", "10.0.0.1", "::1", "bücher.example"}
CA, OTHER_CA = CertificateAuthority.create(), CertificateAuthority.create()
KEY_START = b"-----BEGIN PRIVATE"

UNFIT = {
    "expired": CA.issue(HOSTS, timedelta(hours=-1)),
    "due": CA.issue(HOSTS, timedelta(days=59)),
    "other name": CA.issue({"b.example"}),
    "other CA": OTHER_CA.issue(HOSTS),
    "no key": CA.issue(HOSTS).partition(KEY_START)[0],
    "other key": CA.issue(HOSTS).partition(KEY_START)[0] + CA.key_pem,
    "empty": b"",
}


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "ca.pem").write_bytes(OTHER_CA.certificate_pem + CA.certificate_pem)
    (tmp_path / "ca.key").write_bytes(CA.key_pem)
    return tmp_path


def load(directory, host="a.example"):
    renewer = CertificateRenewer(directory, HOSTS)
    return Certificate(str(directory / "cert.pem"), None, host=host, renewer=renewer)


@pytest.mark.parametrize("host", sorted({*HOSTS, "localhost"}))
def test_certificate_lists_every_host_and_is_private(directory, host):
    assert load(directory, host).error is None
    assert (directory / "cert.pem").stat().st_mode & 0o777 == 0o600


def test_name_that_the_certificate_lacks_is_reported(directory):
    assert "b.example" in load(directory, "b.example").error
    assert load(directory, "b.example").error_codes == ("unlisted-host",)


@pytest.mark.parametrize("case", UNFIT)
def test_unfit_certificate_is_replaced_once(directory, case):
    path = directory / "cert.pem"
    path.write_bytes(UNFIT[case])
    certificate = load(directory)
    issued = path.read_bytes()
    assert issued != UNFIT[case]
    certificate.reload()
    assert path.read_bytes() == issued


@pytest.mark.parametrize("days", [-200, 200])
def test_certificate_from_a_wrong_clock_is_replaced_at_startup(directory, monkeypatch, days):
    wrong_now = datetime.now(UTC) + timedelta(days=days)
    with monkeypatch.context() as patch:
        patch.setattr("replog.credentials.authority.datetime", Mock(now=lambda _: wrong_now))
        (directory / "cert.pem").write_bytes(CA.issue(HOSTS))
    with pytest.raises(ConfigurationError):
        Certificate(str(directory / "cert.pem"), None)
    assert load(directory).error is None


def test_new_ca_key_takes_effect_on_reload(directory):
    certificate = load(directory)
    context = certificate.context
    (directory / "ca.key").write_bytes(OTHER_CA.key_pem)
    certificate.reload()
    assert certificate.context is not context
    assert OTHER_CA.is_current((directory / "cert.pem").read_bytes(), HOSTS)


def test_failed_renewal_keeps_the_certificate_and_is_logged_once_without_the_key(directory, caplog):
    certificate = load(directory)
    context = certificate.context
    (directory / "ca.key").write_bytes(CA.key_pem[:100])
    caplog.clear()
    certificate.reload()
    certificate.reload()
    assert certificate.context is context
    assert caplog.messages == [certificate.error]
    assert CA.key_pem[30:60].decode() not in certificate.error
    (directory / "ca.key").write_bytes(CA.key_pem)
    certificate.reload()
    assert certificate.error is None


def test_ca_that_expires_soon_is_reported_and_still_issues(directory, monkeypatch):
    monkeypatch.setattr("replog.credentials.authority.CA_LIFETIME", timedelta(days=59))
    ca = CertificateAuthority.create()
    (directory / "ca.pem").write_bytes(ca.certificate_pem)
    (directory / "ca.key").write_bytes(ca.key_pem)
    assert f"{ca.certificate.not_valid_after_utc:%Y-%m-%d}" in load(directory).error


def test_node_does_not_start_if_it_cannot_issue_its_first_certificate(directory):
    (directory / "ca.pem").write_bytes(OTHER_CA.certificate_pem)
    with pytest.raises(ConfigurationError, match=r"cert\.pem"):
        load(directory)


def test_connections_to_nodes_trust_a_ca_that_was_added_to_the_file(tmp_path, monkeypatch):
    path = tmp_path / "ca.pem"
    path.write_bytes(CA.certificate_pem)
    monkeypatch.setenv("REPLOG_CA", str(path))
    context = peer_context()
    assert peer_context() is context
    path.write_bytes(CA.certificate_pem + OTHER_CA.certificate_pem)
    assert len(peer_context().get_ca_certs()) == len(context.get_ca_certs()) + 1
