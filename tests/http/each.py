"""Helpers that run a test over a table of cases, and that run coroutine tests."""

import asyncio
import inspect
from functools import wraps

import pytest

from tests.support.waiting import DEADLINE_S

RESET_FIXTURES = ("master", "secondary", "node")
"""The fixtures whose node is reset for each case."""


def each(names, cases):
    """Run a test once per case, like `pytest.mark.parametrize`, and report the failing case.

    Setting up a test costs more than most cases do, so all other fixtures are shared between cases.
    """
    names = [names] if isinstance(names, str) else list(names)

    def decorate(test):
        @wraps(test)
        def run(**fixtures):
            for number, case in enumerate(cases):
                arguments = dict(zip(names, [case] if len(names) == 1 else case, strict=True))
                if number:
                    for name in fixtures.keys() & set(RESET_FIXTURES):
                        fixtures[name].reset()
                try:
                    _call(test, fixtures | arguments)
                except BaseException as error:
                    error.add_note(f"case {number}: {arguments!r:.1000}")
                    raise

        signature = inspect.signature(test)
        fixture_parameters = [
            parameter for name, parameter in signature.parameters.items() if name not in names
        ]
        run.__signature__ = signature.replace(parameters=fixture_parameters)
        return run

    return decorate


def _call(test, arguments):
    if inspect.iscoroutinefunction(test):
        asyncio.run(asyncio.wait_for(test(**arguments), DEADLINE_S))
    else:
        test(**arguments)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run a coroutine test in a new event loop. A conftest enables this hook by importing it."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    _call(pyfuncitem.obj, {name: pyfuncitem.funcargs[name] for name in names})
    return True
