"""`replog init` and `replog join --dir` keep secrets private, and never replace other files."""

import json
import re
import shlex
from pathlib import Path

import pytest
from cryptography import x509

from replog.admin.provisioning.node_files import resolve_address
from replog.common.exit_codes import ExitCode
from replog.config.loading import load_settings
from replog.core.errors import ConfigurationError
from replog.credentials.files import temporary_name
from replog.server.node_credentials import NodeCredentials
from tests.cli.runner import invoke

NAMES = ["127.0.0.1:8001", "127.0.0.1:8002", "localhost"]


@pytest.fixture
def secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert invoke("init", *NAMES).exit_code == 0
    return Path("cluster.secret").read_text()


def join(name, secret, *options, directory="node"):
    return invoke("join", name, "--dir", directory, *options, stdin=secret)


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def settings(**flags):
    return load_settings(flags=flags, environment={}, config_path="node/node.toml")


@pytest.mark.parametrize(
    ("name", "options", "secondaries"),
    [
        (NAMES[0], (), ("https://127.0.0.1:8002", "https://localhost:8000")),
        (NAMES[0], ("--new",), ()),
        (NAMES[1], (), ()),
        ("127.0.0.1:8004", ("--new",), ()),
    ],
)
def test_only_the_first_node_of_a_new_cluster_creates_the_log(secret, name, options, secondaries):
    assert join(name, secret, *options).exit_code == 0
    assert settings().role == ("master" if secondaries else "secondary")
    assert settings().bootstrap_quorum == ("all" if secondaries else None)
    assert (settings().advertise_url, settings().secondaries) == (f"https://{name}", secondaries)
    for path in (Path("cluster.secret"), *Path("node/secrets").iterdir()):
        assert path.stat().st_mode & 0o777 == 0o600, path


@pytest.mark.parametrize(
    "name",
    [NAMES[0], "http://c", "c:0", "c:x", "c/path", "u:p@c", "0.0.0.0", "a,b", "a b", "", "[::1"],
)
def test_init_refuses_a_repeated_or_invalid_name(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    assert invoke("init", *NAMES[:2], name).exit_code == ExitCode.USAGE
    assert files() == {}


@pytest.mark.parametrize("names", [[], NAMES[:2], NAMES[:1] * 2])
def test_init_refuses_no_name_and_two_names(tmp_path, monkeypatch, names):
    monkeypatch.chdir(tmp_path)
    assert (invoke("init", *names).exit_code, files()) == (ExitCode.USAGE, {})


def test_join_accepts_a_disk_whose_old_log_was_moved_away(secret):
    for name in ("lost+found", ".old-clone/segments"):
        Path("node/data", name).mkdir(parents=True)
    assert join(NAMES[0], secret).exit_code == 0


def test_init_does_not_replace_a_secret(secret):
    before = files()
    assert invoke("init", *NAMES).exit_code == ExitCode.ENVIRONMENT
    assert files() == before


def test_init_that_could_not_write_everything_can_be_repeated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    obstacle = Path(temporary_name("replog-ca.pem"))
    obstacle.mkdir()
    assert invoke("init", *NAMES).exit_code == ExitCode.ENVIRONMENT
    obstacle.rmdir()
    assert invoke("init", *NAMES).exit_code == 0


def test_join_keeps_a_draft_of_the_configuration(secret):
    draft = Path("node/node.toml.new")
    draft.parent.mkdir()
    draft.write_text("# draft")
    assert join(NAMES[0], secret).exit_code == 0
    assert draft.read_text() == "# draft"


def test_join_does_not_give_a_node_the_key_of_another_cluster(secret):
    join(NAMES[0], secret)
    for name in ("node/secrets/ca.key", "cluster.secret", "replog-ca.pem"):
        Path(name).unlink()
    invoke("init", *NAMES)
    before = files()
    result = join(NAMES[0], Path("cluster.secret").read_text())
    assert (result.exit_code, files()) == (ExitCode.ENVIRONMENT, before)


def test_init_recovers_the_secret_from_a_node(secret):
    join(NAMES[1], secret)
    Path("cluster.secret").unlink()
    assert invoke("init", *NAMES, "--config", "node/node.toml").exit_code == 0
    assert Path("cluster.secret").read_text() == secret


def test_repeated_join_keeps_edits_and_completes_an_interrupted_one(secret):
    join(NAMES[0], secret)
    complete = files()
    Path("node/node.toml").unlink()
    Path("node/secrets/tokens").unlink()
    assert join(NAMES[0], secret).exit_code == 0
    assert files() == complete
    for path in map(Path, ("node/node.toml", "node/secrets/tokens")):
        path.write_text(path.read_text() + "# edited\n")
    edited = files()
    assert join(NAMES[0], secret).exit_code == 0
    assert files() == edited


@pytest.mark.parametrize(
    "other", ["name", "secrets/ca.key", "secrets/tokens.json", "data/marks", "node.json"]
)
def test_join_refuses_the_files_of_another_node(secret, other):
    if other == "name":
        join(NAMES[1], secret)
    else:
        Path("node", other).parent.mkdir(parents=True)
        Path("node", other).write_text("other")
    before = files()
    result = join(NAMES[0], secret)
    assert (result.exit_code, files()) == (ExitCode.ENVIRONMENT, before)
    assert "belongs to another node" in result.stderr


def test_join_refuses_an_unknown_name_and_a_damaged_secret_without_quoting_it(secret):
    fields = json.loads(secret)
    assert join("127.0.0.1:8004", secret).exit_code == ExitCode.USAGE
    changes = [{"format": 2}, {"ca_key": fields["ca_key"][:80]}, {"node_token": "short"}]
    for damaged in ("", secret[:-20], *(json.dumps(fields | change) for change in changes)):
        result = join(NAMES[0], damaged)
        assert result.exit_code == ExitCode.USAGE
        assert fields["node_token"] not in result.output
        assert "PRIVATE" not in result.output
    assert not Path("node").exists()


def test_join_advises_init_for_a_name_that_the_secret_does_not_list(secret):
    """After a restore at a new address, `--new` would write a secondary that has no master."""
    advice = join("127.0.0.2:8001", secret).stderr
    assert advice.index("replog init") < advice.index("--new")


def test_certificate_follows_tls_names_unless_it_is_the_operators_own(secret, monkeypatch):
    monkeypatch.setattr("replog.credentials.tls._cluster_cas", set())
    join("localhost", secret)
    for names in ([], ["log.example", "fd00::1"], []):
        NodeCredentials(settings(tls_names=",".join(names)))
        certificate = x509.load_pem_x509_certificate(Path(settings().tls_cert).read_bytes())
        listed = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        assert {str(name.value) for name in listed.value} == {"localhost", *names}
    with pytest.raises(ConfigurationError, match="tls_names"):
        NodeCredentials(settings(tls_names="log.example", tls_cert="own.pem"))


@pytest.mark.parametrize(
    ("addresses", "has_ipv6", "host"),
    [
        (["10.0.0.1"], True, "0.0.0.0"),
        (["fd00::1"], True, "::"),
        (["10.0.0.1", "fd00::1"], True, "::"),
        (["10.0.0.1", "fd00::1"], False, "0.0.0.0"),
        (["127.0.1.1"], True, "::"),
        (["127.0.1.1"], False, "0.0.0.0"),
    ],
)
def test_node_listens_on_every_family_that_its_name_may_have(
    monkeypatch, addresses, has_ipv6, host
):
    found = [(None, None, None, "", (address, 8000)) for address in addresses]
    monkeypatch.setattr("socket.getaddrinfo", lambda host, port: found)
    monkeypatch.setattr("socket.has_dualstack_ipv6", lambda: has_ipv6)
    assert resolve_address("https://a.example:8000").listen_host == host


def test_init_prints_commands_without_ssh_if_all_names_are_local(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = invoke("init", *NAMES).stdout.splitlines()
    joins = [shlex.split(line)[1:-1] for line in lines if line.startswith("replog join")]
    secret = Path("cluster.secret").read_text()
    assert [invoke(*words, stdin=secret).exit_code for words in joins] == [0, 0, 0]
    configs = set(re.findall(r"--config (\S+)", "\n".join(lines)))
    assert configs == {str(path) for path in Path().glob("*/node.toml")}
