"""An in-memory cluster with fault injection, used as the transport of a client.

Faults take precedence over normal responses. `lose_response` performs the request and loses the
response, `refuse` refuses the connection, and `respond_with` substitutes a response.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import httpx2

from replog.client import Entry
from replog.client.reading.subscriptions import IDLE_HEARTBEATS_MAX
from replog.http.problems import PROBLEMS, ProblemDetails

URLS = ("http://a", "http://b", "http://c")
IDLE_HEARTBEATS = IDLE_HEARTBEATS_MAX * [b"\n"]
Fault = Callable[["FakeCluster", httpx2.Request], httpx2.Response]


class Stream(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    """A chunked body for both kinds of client. A None chunk breaks the connection."""

    def __init__(self, chunks, ended):
        self._pieces = chunks
        self._ended = ended

    def __iter__(self):
        for chunk in self._pieces:
            if chunk is None:
                raise httpx2.ReadError("broken off")
            yield chunk

    async def __aiter__(self):
        for chunk in iter(self):
            yield chunk

    def close(self):
        self._ended()

    async def aclose(self):
        self._ended()


def problem(name, **members):
    error = ProblemDetails(PROBLEMS[name], f"detail of {name}", members)
    body = error.body()
    headers = [(key.decode(), value.decode()) for key, value in error.all_headers(body)]
    return httpx2.Response(error.status, headers=headers, content=body)


def perform(cluster, request):
    return cluster.perform(request)


def refuse(cluster, request):
    raise httpx2.ConnectError("refused")


def lose_response(cluster, request):
    cluster.perform(request)
    raise httpx2.ReadError("broken off")


def internal_error(cluster, request):
    """Store the append, then respond with an internal error."""
    cluster.perform(request)
    return problem("internal-error")


def respond_with(response):
    """Respond with a copy, because a response can be read only once."""
    status, headers, content = response.status_code, response.headers, response.content
    return lambda cluster, request: httpx2.Response(status, headers=headers, content=content)


def stream(*chunks):
    """Respond with a stream of these chunks."""

    def respond(cluster, request):
        cluster.open_streams += 1
        return httpx2.Response(200, stream=Stream(list(chunks), cluster.stream_ended))

    return respond


def entries(*ids):
    return [Entry(number, f"m{number}") for number in ids]


def messages(count):
    return [f"m{number}" for number in range(1, count + 1)]


def line(id):
    return b'{"id":%d,"message":"m%d"}\n' % (id, id)


def streams(harness):
    return [request for request in harness.cluster.request_lines() if "stream" in request]


@dataclass(slots=True)
class FakeCluster:
    """One log, with the node at `master` as its master."""

    master: str = URLS[0]
    urls: tuple[str, ...] = URLS
    """The member URLs that each node reports."""
    forwards_appends: bool = False
    """Every node accepts appends, as if it forwarded them to the master."""
    messages: list[str] = field(default_factory=list)
    topics: dict[int, str] = field(default_factory=dict)
    """The topic of each entry, by id."""
    id_of_key: dict[str, int] = field(default_factory=dict)
    faults: dict[str, deque[Fault]] = field(default_factory=dict)
    always: dict[str, Fault] = field(default_factory=dict)
    first_ids: dict[str, int] = field(default_factory=dict)
    requests: list[httpx2.Request] = field(default_factory=list)
    behind: dict[str, int] = field(default_factory=dict)
    """How many entries a node lacks."""
    log_ids: dict[str, str | None] = field(default_factory=dict)
    statuses: dict[str, str] = field(default_factory=dict)
    open_streams: int = 0

    def fail(self, url, *faults):
        self.faults.setdefault(url, deque()).extend(faults)

    def request_lines(self):
        """Return method, node and path of every request so far."""
        return [f"{r.method} {_url(r)[7:]}{r.url.raw_path.decode()}" for r in self.requests]

    def stream_ended(self):
        self.open_streams -= 1

    def __call__(self, request):
        self.requests.append(request)
        url = _url(request)
        # A subscriber checks health before each stream. Queued faults apply to the stream.
        waiting = None if request.url.path == "/health" else self.faults.get(url)
        if waiting:
            return waiting.popleft()(self, request)
        if url in self.always:
            return self.always[url](self, request)
        return self.perform(request)

    def perform(self, request):
        url, path = _url(request), request.url.path
        if request.method == "POST":
            if url == self.master or self.forwards_appends:
                return self._append(request)
            return self._not_the_master(405)
        if path.endswith("/acks"):
            return self._acks(request) if url == self.master else self._not_the_master(421)
        if path == "/health":
            return self._health(url)
        return self._read(url, request)

    def _not_the_master(self, status):
        name = {405: "not-the-master", 421: "ask-the-master"}[status]
        return problem(name, master=self.master)

    def _append(self, request):
        lines = request.content.splitlines()
        values = [json.loads(text) for text in lines] if len(lines) > 1 else None
        if values is None:
            body = json.loads(request.content)
            values = body if isinstance(body, list) else [body]
        is_single = request.headers["content-type"] == "application/json" and not (
            request.content.startswith(b"[")
        )
        key = request.url.params.get("key") or values[0].get("key")
        replayed = {"idempotency-replayed": "true"} if key in self.id_of_key else {}
        if not replayed:
            self.id_of_key[key] = len(self.messages) + 1
            for value in values:
                self.messages.append(value["message"])
                topic = request.url.params.get("topic") or value.get("topic")
                if topic is not None:
                    self.topics[len(self.messages)] = topic
        first = self.id_of_key[key]
        headers = {"log-acks": "3/3", **replayed}
        if _url(request) != self.master:
            headers["log-master"] = self.master
        if is_single:
            log = {"id": first, "message": values[0]["message"]}
            return httpx2.Response(200, headers=headers, json={"status": "success", "log": log})
        last = first + len(values) - 1
        body = {"status": "success", "first": first, "last": last, "count": len(values)}
        return httpx2.Response(200, headers=headers, json=body)

    def _acks(self, request):
        number = int(request.url.path.split("/")[2])
        acks = [{"url": url, "node_id": url, "last_id": number, "head": "00"} for url in URLS]
        return httpx2.Response(200, json={"id": number, "required": 3, "met": True, "acks": acks})

    def _health(self, url):
        role = "master" if url == self.master else "secondary"
        secondaries = [{"url": other} for other in self.urls if other != url]
        value = {
            "role": role,
            "status": self.statuses.get(url, "ok"),
            "node_id": url,
            "log_id": self.log_ids.get(url, "one"),
            "first_log_id": self.log_ids.get(url, "one"),
            "epoch": 1,
            "first_id": self.first_ids.get(url, 1),
            "last_id": len(self.messages),
            "committed_id": len(self.messages) - self.behind.get(url, 0),
            "secondaries": secondaries if role == "master" else [],
            "members": [] if role == "master" else list(self.urls),
        }
        return httpx2.Response(200, json=value)

    def _read(self, url, request):
        query = request.url.params
        committed = len(self.messages) - self.behind.get(url, 0)
        suffix = query.get("from", "").partition("-")[2]
        if url in self.log_ids and suffix not in {"", self.log_ids[url]}:
            return problem("other-log", log=self.log_ids[url])
        if int(query.get("min_id", "0")) > committed:
            return problem("not-fresh", committed=committed)
        if query.get("level") == "master" and self.statuses.get(url) == "no-master":
            return problem("no-master", committed=committed)
        first_id = self.first_ids.get(url, 1)
        headers = {"log-committed": str(committed), "log-first": str(first_id)}
        name = request.url.path.rpartition("/")[2]
        if name == "topics":
            return self._list_topics(request)
        topic, first = query.get("topic"), int(query.get("from", str(first_id)).partition("-")[0])
        if (int(name) if name.isdigit() else first) < first_id:
            return problem("trimmed", first=first_id)
        if name == "stream":
            chunks = [b"\n"]
            chunks += [self._line(id_, topic) for id_ in self._ids(first, committed, topic)]
            return stream(*chunks)(self, request)
        if name.isdigit():
            if int(name) > committed:
                return problem("unknown-id", committed=committed)
            return httpx2.Response(200, headers=headers, content=self._line(int(name)))
        ids = self._ids(first, committed, topic)
        ids = ids[-int(query["last"]) :] if "last" in query else ids
        limit = int(query.get("limit", "1000"))
        if len(ids) > limit > 0:
            headers["link"] = f'<logs?from={ids[limit]}>; rel="next"'
        page = b"".join([self._line(id_, topic) for id_ in ids[:limit]])
        chunks = [page[at : at + 4096] for at in range(0, len(page), 4096)]
        return httpx2.Response(200, headers=headers, stream=Stream([*chunks], lambda: None))

    def _ids(self, first, last, topic):
        """Return the ids of a topic's entries; "*" is all entries, like None."""
        ids = range(first, last + 1)
        return [id_ for id_ in ids if topic in {None, "*", self.topics.get(id_)}]

    def _line(self, id, topic=None):
        """Return an entry, with its topic where one was asked for."""
        entry = {"id": id, "message": self.messages[id - 1]}
        if topic is not None and id in self.topics:
            entry["topic"] = self.topics[id]
        return json.dumps(entry).encode() + b"\n"

    def _list_topics(self, request):
        """Respond with two topics per page."""
        prefix, after = (request.url.params.get(name, "") for name in ("prefix", "after"))
        ids = {}
        for id_, topic in self.topics.items():
            ids.setdefault(topic, []).append(id_)
        names = [name for name in sorted(ids) if name.startswith(prefix) and name > after]
        headers = {"link": f'<topics?after={names[1]}>; rel="next"'} if len(names) > 2 else {}
        topics = [
            {"topic": name, "count": len(ids[name]), "last_id": ids[name][-1]} for name in names[:2]
        ]
        return httpx2.Response(200, headers=headers, json=topics)


def _url(request):
    return f"http://{request.url.host}"
