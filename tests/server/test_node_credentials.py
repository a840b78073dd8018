"""A node refuses a secrets directory that cannot work, and leaves the user's certificate alone."""

import os
from datetime import timedelta
from pathlib import Path

import pytest

from replog.config.loading import load_settings
from replog.core.errors import ConfigurationError
from replog.credentials import tls
from replog.credentials.authority import CertificateAuthority
from replog.credentials.tokens import add_token
from replog.server.node_credentials import NodeCredentials

FLAGS = {"role": "master", "data_dir": "data", "tokens": "tokens", "secrets_dir": "secrets"}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tls, "_cluster_cas", set())
    for name in ("secrets", "data"):
        Path(name).mkdir()
    add_token("tokens", "nodes", "node")
    add_token("clients", "job", "read")


def load(**flags):
    return NodeCredentials(load_settings(flags=FLAGS | flags, environment={}))


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ({"tokens": None}, "a token for the nodes"),
        ({"tokens": "clients"}, "a token for the nodes"),
        ({"secrets_dir": "missing"}, "not a writable directory"),
        ({"secrets_dir": "data"}, "outside data_dir"),
    ],
)
def test_unusable_secrets_directory_stops_the_start(flags, cause):
    with pytest.raises(ConfigurationError, match=cause):
        load(**flags)


@pytest.mark.parametrize(
    ("path", "has_ca_key", "is_renewed"),
    [
        ("secrets/cert.pem", True, True),
        ("secrets/cert.pem", False, False),
        ("own.pem", True, False),
    ],
)
def test_only_the_certificate_next_to_the_ca_key_is_renewed(path, has_ca_key, is_renewed):
    ca = CertificateAuthority.create()
    due = ca.issue({"127.0.0.1"}, timedelta(days=30))
    Path(path).write_bytes(due)
    Path("secrets/ca.pem").write_bytes(ca.certificate_pem)
    if has_ca_key:
        Path("secrets/ca.key").write_bytes(ca.key_pem)
    assert load(tls_cert=path).certificate.error is None
    assert (Path(path).read_bytes() != due) is is_renewed


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root (to change an owner)")
def test_node_that_runs_as_root_leaves_its_files_to_the_owner_of_the_directory():
    ca = CertificateAuthority.create()
    Path("secrets/ca.pem").write_bytes(ca.certificate_pem)
    Path("secrets/ca.key").write_bytes(ca.key_pem)
    os.chown("secrets", 1234, 1234)
    shared = load(tls_cert="secrets/cert.pem").access.shared
    shared.save(shared.encode())
    assert {Path("secrets", name).stat().st_uid for name in ("cert.pem", "tokens.json")} == {1234}
