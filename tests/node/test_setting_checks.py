"""A setting that was given but has no effect is reported, and the usual ones are not."""

import pytest

from replog.config.loading import load_settings
from replog.node.startup.setting_checks import Circumstances, ineffective_settings

ELECTED = {"is_master": True, "has_failover": True, "nodes": 3}
FIXED = ELECTED | {"has_failover": False}
FOLLOWING = ELECTED | {"is_master": False}
UNCONNECTED = {"is_master": False, "has_failover": None, "nodes": None}


def warnings(flags, state, *, environment=None, config_path=None):
    settings = load_settings(
        flags={"role": "secondary", "data_dir": "data"} | flags,
        environment=environment or {},
        config_path=config_path,
    )
    return list(ineffective_settings(settings, Circumstances(**state)))


@pytest.mark.parametrize(
    ("flags", "state", "named", "needs_action"),
    [
        ({"role": "master", "failover": "new"}, FIXED, "failover = new", True),
        ({"failover": "on"}, FIXED | {"is_master": False}, "failover = on", True),
        ({"role": "master", "failover": "on"}, FIXED | {"nodes": 2}, "failover = on", False),
        ({"failover": "off"}, FOLLOWING, "failover = off", False),
        ({"role": "master", "quorum": "majority"}, ELECTED, "quorum", False),
        ({"keep_for": "backup"}, FIXED, "keep_for", False),
        ({"delay": "1"}, ELECTED, "delay", False),
        ({"write_concern": "4"}, FOLLOWING, "write_concern", True),
        ({"access_log": "all"}, UNCONNECTED, "access_log", True),
        ({"tls_cert": "cert.pem", "peer_url": "http://a"}, FOLLOWING, "only HTTPS", True),
        ({"tokens": "tokens"}, FIXED | {"is_open": True}, "`open`", False),
        ({}, ELECTED | {"spent_flags": ("take-over",)}, "--take-over", True),
        (
            {"batch_bytes_max": "20MB", "request_bytes_in_flight_max": "10MB"},
            FIXED,
            "batch_bytes_max",
            False,
        ),
    ],
)
def test_setting_without_effect_is_reported(flags, state, named, needs_action):
    [warning] = warnings(flags, state)
    assert named in warning.text
    assert warning.needs_action is needs_action


@pytest.mark.parametrize(
    ("flags", "state"),
    [
        ({"role": "master", "failover": "new", "secondaries": "http://b,http://c"}, FOLLOWING),
        ({"failover": "new"}, UNCONNECTED),
        ({"delay": "0"}, ELECTED),
        ({"role": "master", "failover": "off", "quorum": "majority"}, FIXED | {"is_open": True}),
        ({"request_bytes_in_flight_max": "10MB"}, FIXED),
    ],
)
def test_usual_settings_are_not_reported(flags, state):
    assert warnings(flags, state) == []


def test_misspelled_variable_is_reported_but_those_of_kubernetes_are_not():
    names = ["KEEP_AGES", "SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_8000_TCP_ADDR"]
    environment = {f"REPLOG_{name}": "tcp://10.0.0.1:8000" for name in names}
    [warning] = warnings({}, FIXED, environment=environment)
    assert "REPLOG_KEEP_AGES" in warning.text


def test_key_of_the_file_is_reported_if_another_value_overrides_it(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('role = "master"\ndata_dir = "data"\nkeep_age = "30d"\nkeep_bytes = "1GB"\n')
    environment = {"REPLOG_KEEP_AGE": "1d", "REPLOG_KEEP_BYTES": "1000MB"}
    [warning] = warnings({}, FIXED, environment=environment, config_path=str(path))
    assert "REPLOG_KEEP_AGE" in warning.text
