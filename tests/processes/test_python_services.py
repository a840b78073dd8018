"""docs/guides/python-services.md: each program runs as printed, and keeps the page's promises."""

import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from replog import Client
from replog.credentials.tokens import add_token
from replog.testing import free_ports
from tests.client.manual import snippets_of
from tests.project.source import ROOT
from tests.support.certificates import Authority
from tests.support.cluster import ProcessCluster, call, clean_environment, responds
from tests.support.tools import needs
from tests.support.variants import slow_except
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = needs("openssl")

GUIDE = (ROOT / "docs/guides/python-services.md").read_text()
NUMBERS = list(range(20))

DJANGO_PROJECT = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
import lossy_views, views
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], DEBUG=True, SECRET_KEY="x")
urlpatterns = [path("orders/<int:order>", views.place), path("pages/<int:page>", lossy_views.show)]
application = get_wsgi_application()
"""
CELERY_SETTINGS = f"""
import os, pathlib, signal
from celery.signals import task_success, worker_ready
from replog import Client, UnreachableError
broker_transport_options = {{"data_folder_in": "queue", "data_folder_out": "sent"}}
os.makedirs("queue", exist_ok=True)
os.makedirs("sent", exist_ok=True)
worker_lost_wait = 0.1

def is_first_time(step):
    is_new = not os.path.exists(step)
    pathlib.Path(step).touch()
    return is_new

def fail_and_then_die(*arguments, append_many=Client.append_many, **options):
    if is_first_time("failed"):
        raise UnreachableError("no node is up")
    append_many(*arguments, **options)
    if is_first_time("killed"):
        os.kill(os.getpid(), signal.SIGKILL)

Client.append_many = fail_and_then_die

@worker_ready.connect
def send_task(sender, **_):
    sender.app.send_task("tasks.place", [{NUMBERS}])

@task_success.connect
def record_success(**_):
    pathlib.Path("succeeded").touch()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("services")
    authority, tokens = Authority(directory / "tls"), str(directory / "tokens")
    authority.certify("IP:127.0.0.1")
    add_token(tokens, "nodes", "node")
    with ProcessCluster(
        directory,
        secondaries=0,
        master_options=["--tokens", tokens],
        token=add_token(tokens, "app", "admin"),
        authority=authority,
    ) as cluster:
        cluster.ca = str(authority.file)
        yield cluster.start_all()


@pytest.fixture
def stored(cluster):
    with Client(cluster.urls, token=cluster.token, ca=cluster.ca) as client:
        first = client.append("start").id + 1
        yield lambda field: sorted(entry.json()[field] for entry in client.read(first))


@contextmanager
def running(program, cluster, directory, port=0, token=None):
    """Run the guide's command that starts with `program`, and stop it gracefully."""
    for snippet in snippets_of(GUIDE):
        (directory / snippet.split()[1]).write_text(snippet)
    (directory / "mysite").mkdir(exist_ok=True)
    (directory / "mysite/wsgi.py").write_text(DJANGO_PROJECT)
    (directory / "celeryconfig.py").write_text(CELERY_SETTINGS)
    command = re.search(rf"(?m)^    ({program}.*)", GUIDE)[1].replace("8080", str(port)).split()
    arguments = command[1:] if command[0] == "python" else ["-m", *command]
    settings = {
        "REPLOG_URL": cluster.urls[0],
        "REPLOG_TOKEN": token or cluster.token,
        "REPLOG_CA": cluster.ca,
        "CELERY_CONFIG_MODULE": "celeryconfig",
        "CELERY_BROKER_URL": "filesystem://",
        "HOME": str(directory),
    }
    with subprocess.Popen(
        [sys.executable, *arguments],
        cwd=directory,
        env=clean_environment(settings),
        process_group=0,
    ) as process:
        try:
            yield process
            process.terminate()
            process.wait(DEADLINE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def serving(program, cluster, directory, token=None):
    """Run a web server of the guide, and yield its process and its URL."""
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    with running(program, cluster, directory, port, token) as process:
        wait_until(lambda: responds(f"{url}/x", status=404), "the server starts")
        yield process, url


def test_first_program_stores_its_entry_once_if_it_runs_twice(cluster, stored, tmp_path):
    for _ in range(2):
        with running("python first.py", cluster, tmp_path) as process:
            assert process.wait(DEADLINE_S) == 0
        assert stored("order") == [17]


@pytest.mark.parametrize("program", slow_except(["uvicorn api", "gunicorn"], "uvicorn api"))
def test_killed_web_server_has_stored_each_confirmed_order_once(cluster, stored, tmp_path, program):
    first = {"uvicorn api": 100, "gunicorn": 200}[program]  # The tests share the log's keys.
    orders = [first + number for number in NUMBERS]
    with serving(program, cluster, tmp_path) as (process, url), ThreadPoolExecutor(8) as callers:
        responses = callers.map(lambda one: call("POST", f"{url}/orders/{one}"), [first, *orders])
        assert all(response.is_success for response in responses)
        os.killpg(process.pid, signal.SIGKILL)
    assert stored("order") == orders


@pytest.mark.slow
@pytest.mark.parametrize("program", ["uvicorn api", "gunicorn"])
def test_request_fails_if_its_append_is_refused(cluster, stored, tmp_path, program):
    with serving(program, cluster, tmp_path, token="revoked") as (_, url):
        assert call("POST", f"{url}/orders/1").status_code == 500
    assert stored("order") == []


@pytest.mark.slow
def test_celery_task_stores_its_entries_once_despite_an_outage_and_a_kill(
    cluster, stored, tmp_path
):
    def deliver_and_check_success():
        # With one directory, the worker could read a message's file while it is still empty.
        for message in tmp_path.glob("sent/*"):
            if message.stat().st_size:
                message.rename(tmp_path / "queue" / message.name)
        return (tmp_path / "succeeded").exists()

    with running("celery", cluster, tmp_path):
        wait_until(deliver_and_check_success, "the task has succeeded")
    assert (tmp_path / "killed").exists()
    assert stored("order") == NUMBERS


@pytest.mark.slow
def test_pool_reports_a_failed_append_and_can_run_again(cluster, stored, tmp_path):
    for token, status in [("revoked", 1), (cluster.token, 0), (cluster.token, 0)]:
        with running("python backfill.py", cluster, tmp_path, token=token) as process:
            assert process.wait(DEADLINE_S) == status
    assert stored("order") == NUMBERS


@pytest.mark.slow
def test_producer_stores_every_entry_before_a_graceful_stop(cluster, stored, tmp_path):
    with serving("gunicorn", cluster, tmp_path) as (_, url):
        for page in NUMBERS:
            assert call("GET", f"{url}/pages/{page}").is_success
    assert stored("page") == NUMBERS
