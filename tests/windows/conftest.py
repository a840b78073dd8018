"""Programs on Windows contact a Linux cluster with failover, TLS and tokens."""

import pytest

from tests.support.joined_cluster import JoinedCluster
from tests.windows.wine import PYTHON, Windows


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if not PYTHON:
        pytest.skip("needs Wine (run .ci/test-windows)")
    with JoinedCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def windows(cluster, tmp_path):
    directory = tmp_path / "Zoë's files"
    directory.mkdir()
    return Windows(directory, dict(cluster.admin))
