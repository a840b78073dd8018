"""docs/guides/python-services.md: each program runs as printed, and stores all of its entries."""

import os
import re
import signal
import subprocess
import sys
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
PAGES = list(range(20))

DJANGO_PROJECT = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
import views
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], DEBUG=True, SECRET_KEY="x")
urlpatterns = [path("pages/<int:page>", views.show)]
application = get_wsgi_application()
"""
CELERY_SETTINGS = f"""
from celery.signals import worker_ready
broker_url = "memory://"
@worker_ready.connect
def send_task(sender, **_):
    sender.app.send_task("tasks.record", [{PAGES}])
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
def stored_pages(cluster):
    with Client(cluster.urls, token=cluster.token, ca=cluster.ca) as client:
        first = client.append("start").id + 1
        yield lambda: sorted(entry.json()["page"] for entry in client.read(first))


@contextmanager
def running(program, cluster, directory, port=0):
    """Run the guide's command that starts with `program`, and stop it gracefully."""
    for snippet in snippets_of(GUIDE):
        (directory / snippet.split()[1]).write_text(snippet)
    (directory / "mysite").mkdir()
    (directory / "mysite/wsgi.py").write_text(DJANGO_PROJECT)
    (directory / "celeryconfig.py").write_text(CELERY_SETTINGS)
    command = re.search(rf"(?m)^    ({program} .*)", GUIDE)[1].replace("8080", str(port)).split()
    arguments = command[1:] if program == "python" else ["-m", *command]
    settings = {
        "REPLOG_URL": cluster.urls[0],
        "REPLOG_TOKEN": cluster.token,
        "REPLOG_CA": cluster.ca,
        "CELERY_CONFIG_MODULE": "celeryconfig",
        "CELERY_BROKER_URL": "memory://",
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


@pytest.mark.parametrize("program", slow_except(["uvicorn", "gunicorn"], "uvicorn"))
def test_web_server_stores_every_entry_before_it_stops(cluster, stored_pages, tmp_path, program):
    [port] = free_ports(1)
    with running(program, cluster, tmp_path, port):
        wait_until(lambda: responds(f"http://127.0.0.1:{port}/x", status=404), "the server starts")
        for page in PAGES:
            assert call("GET", f"http://127.0.0.1:{port}/pages/{page}").is_success
    assert stored_pages() == PAGES


@pytest.mark.slow
def test_celery_task_stores_its_entries(cluster, stored_pages, tmp_path):
    with running("celery", cluster, tmp_path):
        wait_until(lambda: stored_pages() == PAGES, "the task has run")


@pytest.mark.slow
def test_pool_stores_every_entry_before_it_ends(cluster, stored_pages, tmp_path):
    with running("python", cluster, tmp_path) as process:
        assert process.wait(DEADLINE_S) == 0
    assert stored_pages() == PAGES
