"""Fixtures that serve a fake master and a fake secondary."""

import pytest

from replog.node.status import Role
from tests.http.each import pytest_pyfunc_call
from tests.http.served import Served

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture
def master():
    with Served() as served:
        yield served


@pytest.fixture
def secondary():
    with Served(Role.SECONDARY) as served:
        yield served


@pytest.fixture(scope="module", autouse=True)
def _servers_end():
    yield
    Served.end_all()
