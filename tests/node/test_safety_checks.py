"""A node refuses a start that would expose its log, or that could begin a second one."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from replog.config.loading import load_settings
from replog.core.errors import ConfigurationError
from replog.node.startup.safety_checks import (
    remember_tokens,
    require_fixed_directory,
    require_tokens,
)

LOOPBACK = ["127.0.0.1", "::1"]


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(addresses, environment=None, **flags):
    environment = environment or {}
    flags = {"role": "master", "data_dir": "."} | flags
    settings = load_settings(flags=flags, environment=environment)
    require_tokens(settings, environment, addresses)
    remember_tokens(settings)
    return settings


@pytest.mark.parametrize("addresses", [["0.0.0.0"], ["::"], ["127.0.0.1", "192.0.2.1"]])
@pytest.mark.parametrize(
    "environment",
    [{}, {"REPLOG_TOKENS": ""}, {"REPLOG_TOKEN": "secret"}, {"REPLOG_PUBLISHED_ON": "0.0.0.0"}],
)
def test_node_beyond_loopback_needs_a_token_file_or_none(addresses, environment):
    with pytest.raises(ConfigurationError, match="set tokens to none"):
        start(addresses, environment, advertise_url="http://localhost:8000")
    assert start(addresses, environment, tokens="none").tokens is None
    assert start(addresses, environment, tokens="file").tokens == "file"


def test_missing_value_of_a_template_does_not_turn_tokens_off():
    """Python and Jinja write `None` for it. The node then fails to read a file of that name."""
    assert start(["0.0.0.0"], {"REPLOG_TOKENS": "None"}).tokens == "None"


def test_node_that_only_this_machine_reaches_needs_no_tokens(tmp_path):
    start(LOOPBACK)
    start(["0.0.0.0"], {"REPLOG_PUBLISHED_ON": "127.0.0.1"})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "environment", [{}, {"REPLOG_TOKENS": ""}, {"REPLOG_PUBLISHED_ON": "127.0.0.1"}]
)
def test_node_that_has_used_tokens_needs_the_setting_at_each_start(environment):
    start(LOOPBACK, tokens="file")
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="has used tokens"):
            start(LOOPBACK, environment)
        assert start(LOOPBACK, environment, tokens="none").tokens is None


def test_record_of_tokens_is_as_private_as_the_other_files(tmp_path):
    start(LOOPBACK, tokens="file")
    assert (tmp_path / "tokens.used").stat().st_mode & 0o007 == 0


def test_node_starts_if_the_record_of_tokens_cannot_be_written(monkeypatch, caplog):
    monkeypatch.setattr("pathlib.Path.touch", Mock(side_effect=OSError(errno.ENOSPC, "No space")))
    start(LOOPBACK, tokens="file")
    assert "tokens.used cannot be written (No space)" in caplog.text


def test_tls_key_needs_a_certificate():
    with pytest.raises(ConfigurationError, match=r"--tls-key .* without tls_cert"):
        start(LOOPBACK, tls_key="key.pem")
    assert start(LOOPBACK, tls_key="key.pem", tls_cert="cert.pem").tls_key == "key.pem"


# --- a relative data_dir --------------------------------------------------------------------------


def data_dir(*, flags=None, environment=None, config_path=None):
    flags = {"role": "master"} | (flags or {})
    settings = load_settings(flags=flags, environment=environment or {}, config_path=config_path)
    require_fixed_directory(settings)
    return settings.data_dir


@pytest.fixture
def config(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/node.toml").write_text('data_dir = "data"')
    return tmp_path / "site/node.toml"


def test_log_beside_the_file_is_found_from_any_working_directory(config, monkeypatch):
    expected = config.parent / "data"
    (expected / "segments").mkdir(parents=True)
    assert data_dir(config_path="site/node.toml") == str(expected)
    monkeypatch.chdir(config.parent)
    assert data_dir(config_path="node.toml") == str(expected)


def test_log_is_created_beside_the_file_only_from_that_directory(config, tmp_path, monkeypatch):
    """The node's log may be under another working directory, or beside a link to the file."""
    with pytest.raises(ConfigurationError, match="to the absolute path"):
        data_dir(config_path=str(config))
    (tmp_path / "link").symlink_to("site")
    monkeypatch.chdir(config.parent)
    for path in ("node.toml", str(config), str(tmp_path / "link/node.toml")):
        assert Path(data_dir(config_path=path)).resolve() == config.parent / "data"


def test_log_under_the_working_directory_is_kept_unless_there_are_two(config, tmp_path):
    (tmp_path / "data/segments").mkdir(parents=True)
    assert data_dir(config_path=str(config)) == "data"
    (tmp_path / "site/data/segments").mkdir(parents=True)
    with pytest.raises(ConfigurationError, match=f"{tmp_path}/site/data and {tmp_path}/data"):
        data_dir(config_path=str(config))


def test_relative_variable_opens_a_log_but_creates_none(tmp_path):
    environment = {"REPLOG_DATA_DIR": "data"}
    with pytest.raises(ConfigurationError, match="to the absolute path"):
        data_dir(environment=environment)
    assert data_dir(flags={"data_dir": "data"}) == "data"
    (tmp_path / "data/segments").mkdir(parents=True)
    assert data_dir(environment=environment) == "data"
