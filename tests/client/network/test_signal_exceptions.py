"""An exception from a signal handler reaches the caller, although it looks like a socket's own."""

import errno
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count

import httpx2
import pytest

from replog import Client, UnreachableError
from replog.client.network import httpx_transports
from tests.client.both_clients import with_known_cluster
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.usefixtures("deferred_garbage_collection")

CALLS = {
    "append": lambda client: client.append("x"),
    "get": lambda client: client.get(1),
    "status": lambda client: client.status(),
    "follow": lambda client: next(client.follow(1, retry_for=0)),
    "consume": lambda client: client.consume("c", print),
}


def raise_without_arguments(error):
    def handler(number, frame):
        del number, frame
        raise error

    return handler


def uninstall_and_raise(error, *_):
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    raise error


@contextmanager
def installed(handler):
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, previous)


@contextmanager
def server_that_signals(scheme="http"):
    """Yield the URL of a server that never responds, and signals once it has received data."""

    def serve():
        with server.accept()[0] as connection:
            connection.recv(1)
            while not has_ended.wait(0.01):  # A signal just before a system call would be missed.
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    has_ended = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as threads:
        server.settimeout(DEADLINE_S)
        threads.submit(serve)
        try:
            yield f"{scheme}://127.0.0.1:{server.getsockname()[1]}"
        finally:
            has_ended.set()


def assert_reaches_caller(call, error=None, scheme="http", **options):
    error = error or TimeoutError("the deadline has passed")
    with (
        installed(partial(uninstall_and_raise, error)),
        server_that_signals(scheme) as url,
        with_known_cluster(Client(url, retry_for=0, **options)) as client,
        pytest.raises(type(error)) as raised,
    ):
        call(client)
    assert raised.value is error


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_timeout_error_interrupts_the_wait_for_a_response(call):
    assert_reaches_caller(call)


def test_timeout_error_interrupts_the_tls_handshake():
    assert_reaches_caller(CALLS["get"], scheme="https")


def test_timeout_error_interrupts_an_own_transport():
    assert_reaches_caller(CALLS["get"], transport=httpx2.HTTPTransport())


def test_os_error_interrupts_a_large_request():
    error = OSError(errno.EPIPE, "stop")
    assert_reaches_caller(lambda client: client.append_many(8 * [1_000_000 * "x"]), error)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # Only its finalizer closes a new socket.
def test_timeout_error_reaches_the_caller_from_every_line_that_uses_a_socket():
    def signal_at_position(frame, event, argument):
        if frame.f_code.co_filename != httpx_transports.__file__:
            return None
        if event == "line" and next(lines) == position:
            signal.raise_signal(signal.SIGUSR1)
        return signal_at_position

    with served(FakeCluster(messages=["m1"])) as url:
        for position in count():
            error, lines, tracer, raised = TimeoutError(), count(), sys.gettrace(), None
            with installed(raise_without_arguments(error)), Client(url, retry_for=0) as client:
                try:
                    sys.settrace(signal_at_position)
                    client.get(1)
                except TimeoutError as caught:
                    raised = caught
                finally:
                    sys.settrace(tracer)
                assert client.get(1).message == "m1"
            if next(lines) <= position:
                break
            assert raised is error, position
    assert position > 20


def test_network_failure_is_reported_while_a_signals_exception_is_being_handled():
    with installed(raise_without_arguments(TimeoutError())):
        try:
            signal.raise_signal(signal.SIGUSR1)
        except TimeoutError:
            with (
                Client("http://127.0.0.1:1", retry_for=0) as client,
                pytest.raises(UnreachableError),
            ):
                client.get(1)
