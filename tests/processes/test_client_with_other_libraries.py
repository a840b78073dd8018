"""The clients under tracers, mocks and green threads, against a node with TLS and tokens.

These libraries patch the whole process, so each program runs in its own. VCR.py is covered by
tests/client/network/test_cassettes.py.
"""

import subprocess
import sys

import pytest

from replog import Client
from replog.credentials.tokens import add_token
from tests.support.certificates import Authority
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def login(tmp_path_factory):
    directory = tmp_path_factory.mktemp("libraries")
    authority, tokens = Authority(directory / "tls"), str(directory / "tokens")
    authority.certify("IP:127.0.0.1")
    add_token(tokens, "nodes", "node")
    token = add_token(tokens, "app", "admin")
    with ProcessCluster(
        directory,
        secondaries=0,
        master_options=["--tokens", tokens],
        token=token,
        authority=authority,
    ) as cluster:
        url = cluster.start_all().urls[0]
        yield {"REPLOG_URL": url, "REPLOG_TOKEN": token, "REPLOG_CA": str(authority.file)}


def run(program, login):
    """Return the lines that a program prints. It must succeed, and print no traceback."""
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=clean_environment(login),
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
        check=False,
    )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    return done.stdout.splitlines()


# --- tracers and mocks ----------------------------------------------------------------------------

BOTH_CLIENTS = """
import asyncio
from replog import AsyncClient, Client

def use_both_clients(topic):
    async def main():
        async with AsyncClient.from_env() as client:
            await anext(client.follow((await client.append("async", topic=topic)).id))
    with Client.from_env() as client:
        next(client.follow(client.append("blocking", topic=topic).id))
    asyncio.run(main())
"""

SENTRY = """
import sentry_sdk
from sentry_sdk.transport import Transport

class Discard(Transport):
    def capture_envelope(self, envelope):
        pass

def print_request(crumb, _):
    if crumb.get("type") == "http":
        print(*(value for value in crumb["data"].values() if isinstance(value, str)))

sentry_sdk.init("http://key@127.0.0.1/1", transport=Discard, before_breadcrumb=print_request)
use_both_clients("sentry")
"""

OPENTELEMETRY = """
from opentelemetry.instrumentation.httpx import HTTPX2ClientInstrumentor
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

class Printer(SpanProcessor):
    def on_end(self, span):
        print(*span.attributes.values())

provider = TracerProvider()
provider.add_span_processor(Printer())
HTTPX2ClientInstrumentor().instrument(tracer_provider=provider)
use_both_clients("opentelemetry")
"""


@pytest.mark.parametrize("program", [SENTRY, OPENTELEMETRY], ids=["Sentry", "OpenTelemetry"])
def test_tracer_sees_the_appends_and_streams_of_both_clients(login, program):
    requests = run(BOTH_CLIENTS + program, login)
    assert sum("POST" in request for request in requests) == 2
    assert sum("/logs/stream" in request for request in requests) == 2


RESPX = """
import pytest_httpx2, respx

with respx.mock(using="httpcore2") as router:
    router.get(path="/health").pass_through()
    entry = {"id": 7, "message": "mocked"}
    appends = router.post(path="/logs").respond(json={"status": "success", "log": entry})
    streams = router.get(path="/logs/stream").respond(text='{"id":7,"message":"mocked"}\\n')
    use_both_clients("respx")
    print(appends.call_count, streams.call_count)
"""


def test_respx_answers_the_appends_and_streams_of_both_clients(login):
    assert run(BOTH_CLIENTS + RESPX, login) == ["2 2"]
    url, token, ca = login.values()
    with Client(url, token=token, ca=ca) as client:
        assert list(client.read(topic="respx")) == []


# --- the system's trust store ---------------------------------------------------------------------

TRUSTSTORE = """
import os, ssl
import httpx2, truststore

class LikeMacos(truststore.SSLContext):
    '''macOS checks the certificates as soon as `wrap_socket` returns, and refuses an empty list.'''
    def wrap_socket(self, *arguments, **options):
        secure = super().wrap_socket(*arguments, **options)
        assert secure.getpeercert(True)
        return secure

context = LikeMacos(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations(os.environ.pop("REPLOG_CA"))
httpx2.create_ssl_context = lambda: context
use_both_clients("truststore")
print("connected")
"""


def test_both_clients_connect_with_the_trust_store_of_the_system(login):
    assert run(BOTH_CLIENTS + TRUSTSTORE, login) == ["connected"]


# --- green threads --------------------------------------------------------------------------------

GEVENT = """
import gevent.monkey; gevent.monkey.patch_all({})
from gevent import spawn, sleep
join = lambda greenlet: greenlet.get()
"""
EVENTLET = """
import eventlet; eventlet.monkey_patch()
from eventlet import spawn, sleep
join = lambda greenlet: greenlet.wait()
"""
GREEN_THREADS = {
    "gevent": GEVENT.format(""),
    "gevent with native threads": GEVENT.format("thread=False, select=False"),
    "eventlet": EVENTLET,
}

CONCURRENT_CALLS = """
import os, stat
from replog import Client, ClosedError

def count_sockets():
    paths = [f"/dev/fd/{name}" for name in os.listdir("/dev/fd")]
    return sum(os.path.exists(path) and stat.S_ISSOCK(os.stat(path).st_mode) for path in paths)

def follow_until_closed():
    try:
        for entry in client.follow(min(ids)):
            followed.append(entry.id)
    except ClosedError:
        return "closed"

client, followed, before = Client.from_env(), [], count_sockets()
ids = [join(one).id for one in [spawn(client.append, "x") for _ in range(20)]]
while count_sockets() > before + 8:
    sleep(0.05)
following = spawn(follow_until_closed)
ids.append(client.append("x").id)
while len(followed) < len(ids):
    sleep(0.01)
client.close()
print(join(following), followed == sorted(ids), count_sockets() - before)
"""

PRODUCER_AND_CONSUMER = """
from replog import Client, Producer

with Client.from_env() as client:
    first = client.append("0", topic="jobs").id
    with Producer(client) as producer:
        producer.append("1", topic="jobs")
    def handle(entry):
        print(client.get(entry.id).message)
    client.consume(f"from-{first}", handle, topic="jobs", if_new=first, until_now=True)
"""


@pytest.mark.parametrize("library", GREEN_THREADS)
def test_green_threads_share_a_client_and_closing_it_interrupts_them(login, library):
    assert run(GREEN_THREADS[library] + CONCURRENT_CALLS, login) == ["closed True 0"]


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_producer_and_consumer_work_with_green_threads(login, library):
    assert run(GREEN_THREADS[library] + PRODUCER_AND_CONSUMER, login) == ["0", "1"]
