"""The manual's proxy recipes, inside a site that already has a login.

The node has no tokens, so that login is its only protection.
"""

import json
import re
import threading
from base64 import b64encode
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from uuid import uuid4

import httpx2
import pytest

from replog import Client
from tests.deploy.proxies import (
    EVENT_SOURCE_LOCATIONS,
    PAGE,
    documented_proxy,
    proxy_params,
    with_site_lines,
)
from tests.support.cluster import ProcessCluster
from tests.support.quiet_server import QuietServer
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S

pytestmark = needs("openssl")

BROWSER = {"Origin": "https://log.example", "Sec-Fetch-Site": "same-origin"}
SIGNED_IN = {"Authorization": f"Basic {b64encode(b'staff:secret').decode()}", "Cookie": "session=1"}
BCRYPT_OF_SECRET = "$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"
NGINX_PASSWORD = "auth_basic staff; auth_basic_user_file passwords;"
LOGINS = {
    "haproxy": {
        "password": "http-request auth unless { http_auth(staff) }",
        "network or password": """
            acl office src 192.0.2.0/24
            http-request auth unless office || { http_auth(staff) }""",
    },
    "nginx": {
        "password": NGINX_PASSWORD,
        "network or password": f"satisfy any; allow 192.0.2.0/24; deny all; {NGINX_PASSWORD}",
        "single sign-on": """
            auth_request /session;
            location = /session {
                internal;
                proxy_pass http://SIGN_ON;
                proxy_pass_request_body off;
                proxy_set_header Content-Length "";
            }""",
    },
    "caddy": {
        "password": f"basicauth {{\nstaff {BCRYPT_OF_SECRET}\n}}",
        "single sign-on": "forward_auth SIGN_ON {\nuri /session\n}",
    },
}


class _SignOnHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Cookie"] == SIGNED_IN["Cookie"] else 401)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def sign_on_address():
    with QuietServer(("127.0.0.1", 0), _SignOnHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster,
        Client(cluster.start_all().urls) as client,
    ):
        yield client


@pytest.fixture
def open_site(client, sign_on_address, tmp_path):
    """Return a context manager that runs a recipe with more lines, and yields a visitor."""

    @contextmanager
    def open_site(name, lines):
        (tmp_path / "passwords").write_text("staff:{PLAIN}secret\n")
        recipe = with_site_lines(name, lines.replace("SIGN_ON", sign_on_address))
        headers = BROWSER
        if name == "haproxy":
            [rule] = re.findall(r"`(use_backend .*?)`", PAGE)
            recipe = recipe.replace("default_backend replog", rule)
            recipe += "userlist staff\nuser staff insecure-password secret\n"
            headers = BROWSER | {"Host": "log.example"}
        with (
            documented_proxy(name, [client.urls[0]] * 3, None, tmp_path, recipe) as (url, tls),
            httpx2.Client(
                base_url=url, headers=headers, verify=tls, timeout=DEADLINE_S, trust_env=False
            ) as visitor,
        ):
            yield visitor

    return open_site


@pytest.mark.parametrize(
    ("name", "login"),
    [pytest.param(name, login, marks=needs(name)) for name in LOGINS for login in LOGINS[name]],
)
def test_only_a_visitor_who_has_signed_in_reads_and_appends(name, login, open_site, client):
    topic = str(uuid4())
    with open_site(name, LOGINS[name][login]) as visitor:

        def statuses():
            return [
                visitor.get("/logs").status_code,
                visitor.get("/console").status_code,
                visitor.post("/logs", json={"message": "x", "topic": topic}).status_code,
                visitor.post(f"/ingest/{topic}", json={"event": "x"}).status_code,
            ]

        assert statuses() == [401] * 4
        visitor.headers.update(SIGNED_IN)
        assert statuses() == [200] * 4
    assert len(list(client.read(topic=topic))) == 2


@pytest.mark.parametrize("name", proxy_params())
def test_links_do_not_name_the_host_that_the_proxy_sends(name, open_site, client):
    client.append_many(["one", "two"])
    with open_site(name, "") as visitor:
        responses = [visitor.get(path) for path in ("/logs?limit=1", "/", "/logs/", "/console/")]
        responses.append(visitor.post("/logs", json={"message": "x"}))
    assert "next" in responses[0].links
    for response in responses:
        assert "//" not in response.headers.get("link", "") + response.headers.get("location", "")


@needs("nginx")
@pytest.mark.parametrize("login", LOGINS["nginx"])
@pytest.mark.parametrize("start", ["&from=1", ""], ids=["all entries", "new entries"])
def test_event_source_needs_the_login_and_serves_only_its_topic(login, start, open_site, client):
    locations = EVENT_SOURCE_LOCATIONS.replace("http://127.0.0.1:8000", client.urls[0])
    seen, _, wanted = client.append_many(["x"] * 3, topics=["audit", "payroll", "audit"]).ids
    with open_site(
        "nginx", LOGINS["nginx"][login] + locations.replace("&from=1", start)
    ) as visitor:
        url = visitor.base_url.join("/audit?page=1&topic=payroll")
        with visitor.stream("GET", url) as response:
            assert response.status_code == 401
        with visitor.stream(
            "GET", url, headers=SIGNED_IN | {"Last-Event-ID": str(seen)}
        ) as response:
            assert response.status_code == 200
            first = next(line for line in response.iter_lines() if '"message"' in line)
    assert json.loads(first.removeprefix("data:"))["id"] == wanted
