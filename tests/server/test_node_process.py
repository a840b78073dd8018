"""Which host names a node accepts from browsers."""

import pytest

from replog.config.loading import load_settings
from replog.server.node_process import own_host_names


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "A.internal"])
def test_browsers_are_served_only_under_the_names_of_the_node(host, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "Box.lan")
    urls = {"advertise_url": "http://a.example:8000", "peer_url": "http://a:8000"}
    flags = {"role": "master", "data_dir": "data", "host": host} | urls
    names = own_host_names(load_settings(flags=flags, environment={}))
    assert names == {"localhost", "box.lan", "box.local", "a.example", "a", host.lower()}
