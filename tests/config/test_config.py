"""The precedence of setting sources, the accepted values, and the error messages."""

import socket
import tomllib

import pytest

from replog.cli.commands.serve import parse_delays
from replog.common.text import mask_url_credentials
from replog.config.addresses import is_loopback
from replog.config.differences import non_default_settings
from replog.config.loading import ignored_variables, load_settings
from replog.config.parsers import MIB, format_setting
from replog.config.paths import literal_tilde_warning
from replog.config.settings import ALL_SETTINGS, DELAY_S_MAX, SETTINGS, Settings
from replog.core.errors import ConfigurationError, UsageError
from replog.core.leader.append.deduplication import KEY_WINDOW_ENTRIES
from replog.core.timeouts import DEFAULT_TIMEOUTS, derive_timeouts
from replog.core.types import EntryId
from replog.http.limits import BODY_SLACK_BYTES, Limits
from replog.storage.format.lines import BATCH_BYTES_MAX, encode_message, entry_line

MASTER = {"REPLOG_ROLE": "master", "REPLOG_DATA_DIR": "data"}
SECONDARY = {"REPLOG_ROLE": "secondary", "REPLOG_DATA_DIR": "data"}


def load(environment=MASTER, config_path=None, **flags):
    return load_settings(flags=flags, environment=environment, config_path=config_path)


def write(path, text):
    path.write_text(text)
    return str(path)


def test_promoted_secondary_may_keep_its_numeric_write_concern():
    flags = {"role": "master", "data_dir": "data", "write_concern": "2", "take_over": "true"}
    assert load_settings(flags=flags, environment={}).write_concern == 2


def test_defaults_match_the_documentation():
    settings = load()
    assert (settings.host, settings.port) == ("127.0.0.1", 8000)
    assert settings.write_concern is None
    assert settings.quorum == "none"
    assert settings.default_timeout is None
    assert settings.message_bytes_max == 1024 * 1024
    assert settings.waiting_appends_max == 10_000
    assert settings.request_bytes_in_flight_max == 64 * 1024 * 1024
    assert settings.batch_entries_max == Limits().batch_entries_max == 10_000
    assert settings.batch_bytes_max == Limits().batch_bytes_max == 16 * 1024 * 1024
    assert settings.key_window == KEY_WINDOW_ENTRIES == 100_000
    assert settings.followers_max == Limits().followers_max == 2_000


def test_unusual_lists_only_non_default_settings():
    assert non_default_settings(load()) == {"role": "master", "data_dir": "data"}
    given = {"host": "0.0.0.0", "port": "8001", "peer_url": "http://b:1", "write_concern": "1"}
    assert non_default_settings(load(**given)) == {
        "role": "master", "data_dir": "data", "host": "0.0.0.0", "port": 8001,
        "peer_url": "http://b:1", "write_concern": 1,
    }  # fmt: skip


def test_maximum_batch_settings_fit_the_storage_format():
    settings = load(MASTER, batch_entries_max="100000", batch_bytes_max=str(24 * 1024 * 1024))
    limits = Limits(
        batch_entries_max=settings.batch_entries_max, batch_bytes_max=settings.batch_bytes_max
    )
    assert limits.batch_body_bytes_max == 24 * 1024 * 1024


def test_serve_and_up_share_one_delay_limit():
    most = str(DELAY_S_MAX)
    assert load(SECONDARY, delay=most).delay == DELAY_S_MAX
    assert parse_delays([f"1={most}"], secondaries=1) == {1: DELAY_S_MAX}
    assert f"to {most}" in SETTINGS["delay"].expects


def test_a_message_of_the_largest_size_fits_into_a_batch_however_it_is_escaped():
    most = 5 * MIB
    settings = load(message_bytes_max=str(most))
    with pytest.raises(UsageError, match="from 1 to 5 MiB"):
        load(message_bytes_max=str(most + 1))
    line = entry_line(EntryId(2**63 - 1), encode_message("\0" * settings.message_bytes_max))
    assert len(line) > 6 * most
    assert len(line) + BODY_SLACK_BYTES < BATCH_BYTES_MAX
    assert Limits(message_bytes_max=most).body_bytes_max < settings.request_bytes_in_flight_max


def test_precedence_is_flag_environment_file_default(tmp_path):
    path = write(tmp_path / "node.toml", "port = 9001\n")
    assert load().port == 8000
    assert load(config_path=path).port == 9001
    assert load(MASTER | {"REPLOG_PORT": "9002"}, config_path=path).port == 9002
    assert load(MASTER | {"REPLOG_PORT": "9002"}, config_path=path, port="9003").port == 9003


EVERYTHING = """\
role = "master"
host = "0.0.0.0"
port = 9000
data_dir = "/var/lib/replog"
secondaries = ["http://b:1/", "http://c:1"]
write_concern = 2
advertise_url = "https://a.example"
peer_url = "http://master:8000/"
quorum = "majority"
failover = "new"
bootstrap_quorum = "all"
election_timeout = 5
take_over = true
accept_loss = false
delay = 0
tokens = "/etc/replog/tokens"
secrets_dir = "/var/lib/replog-secrets"
tls_cert = "/etc/replog/cert.pem"
tls_key = "/etc/replog/key.pem"
tls_names = ["log.example", "10.0.0.9"]
log_level = "debug"
log_format = "json"
access_log = "all"
append_log = "all"
default_timeout = 2.5
message_bytes_max = 100
waiting_appends_max = 5
request_bytes_in_flight_max = 2097152
batch_entries_max = 8
batch_bytes_max = 9
key_window = 6
keep_age = "30d"
keep_bytes = "2GB"
keep_entries = 10
keep_for = ["mailer", "backup:offsite", "mailer"]
followers_max = 7
append_bytes_per_minute = 5000
field_index = "off"
"""


def test_every_setting_can_come_from_a_file(tmp_path):
    path = write(tmp_path / "node.toml", EVERYTHING)
    expected = tomllib.loads(EVERYTHING) | {
        "secondaries": ("http://b:1", "http://c:1"),
        "peer_url": "http://master:8000",
        "keep_age": 2_592_000,
        "keep_bytes": 2_000_000_000,
        "keep_for": ("backup:offsite", "mailer"),
        "tls_names": ("log.example", "10.0.0.9"),
    }
    assert load({}, config_path=path) == Settings(**expected)
    assert expected.keys() == {setting.name for setting in ALL_SETTINGS}


def test_empty_variable_counts_as_unset():
    assert load(MASTER | {"REPLOG_PORT": "", "REPLOG_SECONDARIES": ""}).port == 8000


def test_boolean_settings_accept_common_spellings():
    for name in ("take_over", "accept_loss"):
        for text in ("1", "yes", "True", "0", "NO", "false"):
            settings = load(MASTER | {f"REPLOG_{name.upper()}": text})
            assert getattr(settings, name) is (text in {"1", "yes", "True"}), text


def test_values_are_displayed_in_input_syntax():
    values = [(), None, ("http://b:1", "http://c:1"), True, 0.0, 2.5, 8000, "all"]
    texts = ["none", "none", "http://b:1,http://c:1", "true", "0", "2.5", "8000", "all"]
    assert list(map(format_setting, values)) == texts


def test_secondaries_are_separated_by_commas_and_may_end_in_a_slash():
    settings = load(MASTER | {"REPLOG_SECONDARIES": "http://b:1/, http://c:1"})
    assert settings.secondaries == ("http://b:1", "http://c:1")


WRONG = {
    "role": ["leader"],
    "host": [" "],
    "port": ["0", "65536", "80a", "-1", "１"],
    "secondaries": [
        *("b:1", "http://", "http://b:1/logs", "http://b:99999", "http://a..b:1"),
        *(f"http://{'a' * 64}.b:1", "http://a b:1", "http://user@b:1", "http://:secret@b:1"),
        *("http://b:1,http://b:1", "http://b:1,http://b:1/", "http://b:1,HTTP://B:1"),
        *("http://b,http://b:80/", "https://[::A],https://[::a]:443"),
    ],
    "write_concern": ["0", "most", "1.0"],
    "advertise_url": ["ftp://a"],
    "peer_url": ["master:8000"],
    "quorum": ["all"],
    "take_over": ["on"],
    "delay": ["-1", "nan", "inf", "1x", "2h", "3600.1"],
    "log_level": ["loud"],
    "log_format": ["xml"],
    "access_log": ["reads"],
    "append_log": ["secondary"],
    "default_timeout": ["-0.1"],
    "message_bytes_max": ["0", "99999999", "1.5MB", "1TB"],
    "waiting_appends_max": ["0"],
    "request_bytes_in_flight_max": ["1"],
    "batch_entries_max": ["0", "100001"],
    "batch_bytes_max": ["0", "25165825", "25MiB"],
    "key_window": ["0"],
    "keep_age": ["10s"],
    "keep_bytes": ["0", "500"],
    "keep_entries": ["0"],
    "keep_for": ["two words", "a,,b"],
    "followers_max": ["0"],
    "append_bytes_per_minute": ["0", "1MB/min"],
}


@pytest.mark.parametrize("name", WRONG)
def test_invalid_value_error_names_the_setting_source_and_expectation(name):
    setting = next(row for row in ALL_SETTINGS if row.name == name)
    environment = SECONDARY if name == "delay" else MASTER
    for text in WRONG[name]:
        with pytest.raises(UsageError) as flag:
            load(environment, **{name: text})
        message = f'got "{mask_url_credentials(text)}", expected {setting.expects}'
        assert str(flag.value) == f"{setting.flag} (the command line): {message}"
        with pytest.raises(ConfigurationError) as variable:
            load(environment | {setting.variable: text})
        assert not isinstance(variable.value, UsageError)
        assert str(variable.value) == f"{setting.variable} (the environment): {message}"


def test_a_wrong_value_in_the_file_is_named_with_the_file(tmp_path):
    path = write(tmp_path / "node.toml", 'port = "http"')
    with pytest.raises(ConfigurationError, match=r"node\.toml: port \(the configuration file\)"):
        load(config_path=path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("prot = 1", '"prot" is not a setting; the settings are role, host'),
        ("port =", "is not valid TOML"),
        ("[port]\nvalue = 1", "expected a whole number"),
        ("port = true", "expected a whole number"),
    ],
)
def test_invalid_file_is_refused_by_name(tmp_path, text, message):
    with pytest.raises(ConfigurationError) as error:
        load(config_path=write(tmp_path / "node.toml", text))
    assert "node.toml" in str(error.value)
    assert message in str(error.value)


def test_missing_file_is_reported(tmp_path):
    with pytest.raises(ConfigurationError, match="cannot be read: No such file"):
        load(config_path=str(tmp_path / "none.toml"))


@pytest.mark.parametrize(("missing", "flag"), [("role", "--role"), ("data_dir", "--data-dir")])
def test_a_missing_setting_is_named_with_every_way_to_give_it(missing, flag):
    environment = {n: v for n, v in MASTER.items() if n != f"REPLOG_{missing.upper()}"}
    with pytest.raises(UsageError) as error:
        load(environment)
    assert str(error.value).startswith(f"{flag} is missing: pass it, set REPLOG_{missing.upper()},")


def test_setting_of_another_role_is_refused():
    of_masters = {"secondaries": "http://b:1", "quorum": "majority"}
    of_masters |= {"take_over": "true", "accept_loss": "true"}
    refused = [(SECONDARY, flag) for flag in of_masters.items()] + [(MASTER, ("delay", "1"))]
    for environment, (name, text) in refused:
        with pytest.raises(UsageError, match="does not accept this setting"):
            load(environment, **{name: text})


def test_a_default_write_concern_that_no_append_can_meet_is_refused():
    two_nodes = MASTER | {"REPLOG_SECONDARIES": "http://b:1"}
    assert load(two_nodes, write_concern="2").write_concern == 2
    with pytest.raises(UsageError, match="got 3, but this cluster has 2 nodes"):
        load(two_nodes, write_concern="3")


def test_urls_are_normalized():
    written = "HTTP://B.Example:80/,http://c:8443,https://c:443,http://[::A]:8000"
    assert load(secondaries=written).secondaries == (
        "http://b.example",
        "http://c:8443",
        "https://c",
        "http://[::a]:8000",
    )
    assert load(advertise_url="HTTPS://A:443/").advertise_url == "https://a"


@pytest.mark.parametrize(
    ("host", "port", "secondary"),
    [
        ("127.0.0.1", "8000", "http://127.0.0.1:8000"),
        ("Alpha", "8000", "http://alpha:8000/"),
        ("alpha", "80", "http://ALPHA"),
    ],
)
def test_a_master_is_not_its_own_secondary(host, port, secondary):
    with pytest.raises(UsageError, match="this node itself"):
        load(host=host, port=port, secondaries=secondary)


@pytest.mark.parametrize(
    ("host", "url"), [("10.0.0.1", "http://10.0.0.1:8000"), ("::1", "http://[::1]:8000")]
)
def test_advertise_url_defaults_to_host_and_port(host, url):
    settings = load(host=host)
    assert settings.advertise_url == settings.peer_url == url


def test_is_loopback_accepts_only_loopback_addresses():
    assert all(map(is_loopback, ("127.0.0.1", "127.8.8.8", "::1", "localhost")))
    assert not any(map(is_loopback, ("0.0.0.0", "::", "127.example")))


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "0", "0::0"])
def test_advertise_url_is_never_a_wildcard_address(host):
    name = socket.gethostname().lower()
    assert load(host=host).advertise_url == f"http://{name}:8000"
    shown = f"[{host}]" if ":" in host else host
    assert load(advertise_url=f"https://{shown}:9000").advertise_url == f"https://{name}:9000"
    secondaries = load(secondaries=f"http://{shown}:8001,http://b:1").secondaries
    assert secondaries == ("http://127.0.0.1:8001", "http://b:1")


def test_values_are_case_insensitive_and_accept_units():
    for name, values in {
        "role": {"MASTER": "master"},
        "log_level": {"INFO": "info"},
        "write_concern": {"Majority": "majority"},
        "quorum": {"Majority": "majority"},
        "default_timeout": {"None": None, "500ms": 0.5, "1.5 S": 1.5, "2m": 120.0, "1h": 3600.0},
        "request_bytes_in_flight_max": {"64MB": 64_000_000, "64 mib": 64 * MIB},
        "message_bytes_max": {"10kB": 10_000, "10B": 10},
    }.items():
        assert {text: getattr(load(**{name: text}), name) for text in values} == values


def test_kubernetes_service_variables_are_ignored(tmp_path):
    """Kubernetes sets these variables for a service named `replog`."""
    service = {
        "REPLOG_PORT": "tcp://10.96.0.10:8000",
        "REPLOG_PORT_8000_TCP": "tcp://10.96.0.10:8000",
        "REPLOG_SERVICE_HOST": "10.96.0.10",
    }
    path = write(tmp_path / "node.toml", "port = 9001\n")
    assert load(MASTER | service).port == 8000
    assert load(MASTER | service, config_path=path).port == 9001
    assert ignored_variables(MASTER | service) == sorted(service)


def test_misspelt_variables_are_found():
    environment = {"REPLOG_PRT": "1", "REPLOG_PORT": "1", "REPLOG_URL": "x", "PATH": "/bin"}
    assert ignored_variables(environment) == ["REPLOG_PRT"]


def test_tilde_is_the_home_directory_unless_a_directory_named_tilde_has_the_log(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/var/ann")
    path = write(tmp_path / "node.toml", 'data_dir = "~/log"\n')
    given = [{"config_path": path}, {"data_dir": "~/log"}]
    for each in given:
        assert load({"REPLOG_ROLE": "master"}, **each).data_dir == "/var/ann/log"
    assert literal_tilde_warning("/var/ann/log") is None
    (tmp_path / "~" / "log").mkdir(parents=True)
    (tmp_path / "~" / "log" / "node.json").touch()
    for each in given:
        directory = load({"REPLOG_ROLE": "master"}, **each).data_dir
        assert directory == "./~/log"
        assert "move the directory to /var/ann/log" in (literal_tilde_warning(directory) or "")


def test_a_file_may_begin_with_a_byte_order_mark(tmp_path):
    path = tmp_path / "node.toml"
    path.write_bytes("port = 9001\r\n".encode("utf-8-sig"))
    assert load(config_path=str(path)).port == 9001


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_a_file_in_another_encoding_is_refused_in_one_clear_line(tmp_path, encoding):
    path = tmp_path / "node.toml"
    path.write_bytes('data_dir = "für"'.encode(encoding))
    with pytest.raises(ConfigurationError, match=r"node\.toml: is not UTF-8 text.*$"):
        load(config_path=str(path))


def test_default_election_timeout_gives_the_default_limits_of_the_core():
    assert derive_timeouts(SETTINGS["election_timeout"].default) == DEFAULT_TIMEOUTS


@pytest.fixture
def with_default(tmp_path, monkeypatch):
    """An environment with the default directory `default`, and a node.toml that names `own`."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "default").mkdir()
    write(tmp_path / "node.toml", 'data_dir = "own"')
    return {"REPLOG_ROLE": "secondary", "REPLOG_DEFAULT_DATA_DIR": "default"}


def test_default_data_directory_yields_to_every_source_without_a_warning(with_default, tmp_path):
    assert load(with_default).data_dir == "default"
    assert load(with_default | {"REPLOG_DATA_DIR": "variable"}).data_dir == "variable"
    settings = load(with_default, "node.toml")
    assert settings.data_dir == str(tmp_path / "own")
    assert (settings.sources.overridden, settings.sources.unknown_variables) == ((), ())


@pytest.mark.parametrize(
    "files", [["default/node.json"], ["default/segments"], ["default/node.json", "own/node.json"]]
)
def test_only_a_flag_may_leave_a_log_behind_in_the_default_directory(with_default, tmp_path, files):
    for name in files:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for sources in (with_default, "node.toml"), (with_default | {"REPLOG_DATA_DIR": "own"},):
        with pytest.raises(ConfigurationError, match="own, but the default directory default"):
            load(*sources)
    assert load(with_default, "node.toml", data_dir="flag").data_dir == "flag"


def test_default_data_directory_may_have_another_name(with_default, tmp_path):
    (tmp_path / "default/node.json").touch()
    (tmp_path / "own").symlink_to("default")
    assert load(with_default, "node.toml").data_dir == str(tmp_path / "own")


@pytest.mark.parametrize("name", ["log:8000", "https://log", "a..b", "a b", "*.example", "x" * 64])
def test_tls_name_must_be_a_host(name):
    with pytest.raises(UsageError, match="--tls-names"):
        load(tls_names=f"log.example,{name}")
