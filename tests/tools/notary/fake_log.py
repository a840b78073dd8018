"""A log in memory that the real notary reads, and that can hold what no honest node writes."""

import asyncio
import json
from dataclasses import dataclass
from hashlib import sha256

import httpx2

from replog import AsyncClient
from replog.tools.notary.directory import NotaryDirectory
from replog.tools.notary.notary import Notary
from replog.tools.notary.store import CheckpointStore
from replog.tools.verified_reader import VerifiedReader
from tests.support import format1
from tests.support.waiting import DEADLINE_S


def time_of(day):
    return f"2026-11-{day:02}T12:00:00.000Z"


@dataclass
class FakeSegment:
    first: int
    last: int = 0
    hash: str = ""
    data: bytes = b""


class FakeLog:
    """Responds like one node. Each entry is a batch of its own.

    Attributes:
        leaves: each entry in the form that the notary signs, by id.
        lag: how many further entries the master has, or None if there is no master.
        health: further fields for `GET /health`.
        downloaded: the first id of each segment that was requested.
    """

    def __init__(self, log_id="log-1", *, first_id=1, hash=format1.GENESIS_HASH):
        self.log_id = log_id
        self.last_id = first_id - 1
        self.hash = hash
        self.segments = []
        self.leaves = {}
        self.lag = 0
        self.health = {}
        self.downloaded = []
        self._membership = ""
        self._is_sealed = True

    def append(self, *messages, day=10, rest=""):
        for message in messages:
            self.last_id += 1
            self._write(format1.entries(self.last_id, message), self.last_id, day, rest)
            self.segments[-1].last = self.last_id
            self.segments[-1].hash = self.hash.hex()
            leaf = f'{{"id":{self.last_id},"message":"{message}","time":"{time_of(day)}"}}'
            self.leaves[self.last_id] = leaf.encode()
        return self

    def append_erased(self, leaf_hash, *, day=10):
        rest = f',"salts":"","must":{{"erased":{{"{self.last_id + 1}":"{leaf_hash.hex()}"}}}}'
        return self.append(r"{\"erased\":true}", day=day, rest=rest)

    def leaf_hash(self, entry_id):
        return sha256(b"\0" + self.leaves[entry_id]).digest()

    def seal(self, *, day=10):
        """Close the segment with an empty batch, as a master does because of its age."""
        self._membership = ',"must":{"members":{"number":0,"nodes":[],"first":1}}'
        self._write(b"", self.last_id + 1, day, f'{self._membership},"seal":true')
        self._is_sealed = True
        return self

    def _write(self, lines, first_id, day, rest):
        if self._is_sealed:
            header = format1.header(
                log_id=self.log_id, first=first_id, prev=self.hash, rest=self._membership
            )
            lines = header + lines
            self.segments.append(FakeSegment(first_id))
            self._is_sealed = False
        batch = format1.batch(
            lines, first=first_id, last=self.last_id, prev=self.hash, time=time_of(day), rest=rest
        )
        self.segments[-1].data += batch.payload
        self.hash = batch.hash

    def respond(self, request):
        match request.url.path.split("/")[1:]:
            case ["logs"] if self.lag is None:
                return httpx2.Response(503)
            case ["logs"]:
                return httpx2.Response(200, headers={"Log-Committed": str(self.last_id + self.lag)})
            case ["health"]:
                first_id = self.segments[0].first if self.segments else self.last_id + 1
                status = {"role": "master", "status": "ok", "first_id": first_id}
                return httpx2.Response(200, json=status | self.health)
            case ["segments"]:
                segments = [
                    {"first": one.first, "last": one.last, "hash": one.hash, "bytes": len(one.data)}
                    for one in self.segments
                ]
                return httpx2.Response(200, json={"log_id": self.log_id, "segments": segments})
            case ["segments", first]:
                self.downloaded.append(int(first))
                data = b"".join(one.data for one in self.segments if one.first == int(first))
                return httpx2.Response(200, content=data)
        raise AssertionError(request.url)


class LocalNotary:
    """A notary that starts anew for each signature. `warnings` are those of the latest run."""

    def __init__(self, path):
        path.mkdir()
        self.path = path
        self.directory = NotaryDirectory(str(path))
        self.warnings = []

    def open_store(self):
        return CheckpointStore(self.directory, "replog", self.warnings.append)

    @property
    def size(self):
        return self.open_store().newest.size

    def sign(self, log, **options):
        async def update():
            transport = httpx2.MockTransport(log.respond)
            async with AsyncClient("http://127.0.0.1:1", transport=transport) as client:
                reader = VerifiedReader(client, give_up_s=DEADLINE_S)
                warn = self.warnings.append
                await Notary(self.open_store(), reader, warn, sign_every_s=0, **options).update()

        self.warnings.clear()
        asyncio.run(update())

    def forget_time(self):
        """Leave the position as releases up to 1.6.0 write it."""
        position = json.loads((self.path / "place").read_text())
        del position["time"]
        (self.path / "place").write_text(json.dumps(position))
