"""Run the transport tests as coroutines."""

from tests.http.each import pytest_pyfunc_call

__all__ = ["pytest_pyfunc_call"]
