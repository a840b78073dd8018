"""Real NATS servers on free loopback ports, and helpers that inspect their streams.

The servers are killed when the context manager exits.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
from typing import NamedTuple
from urllib.parse import quote

import nats
from nats.js.api import ConsumerConfig, StreamConfig
from nats.js.errors import APIError

from replog.testing import free_ports
from tests.support.signals import send_signal
from tests.support.waiting import DEADLINE_S, wait_until

STREAM = "orders"
USER, PASSWORD = "mirror", "se@cr/t"
LOGIN = f"{USER}:{quote(PASSWORD, safe='')}"
CONFIG = StreamConfig(name=STREAM, subjects=[STREAM, f"{STREAM}.>"])


class Stored(NamedTuple):
    """The message that the mirror publishes for an entry."""

    id: int
    log_id: str
    subject: str
    message: str
    time: str


class NatsServers:
    """One server, or three that share their streams; each can be killed and started again."""

    def __init__(self, directory, *, count=1, certificate=None, allowed="", accounts=""):
        """Configure the servers.

        Args:
            certificate: Enables TLS with this file and the `key.pem` next to it.
            allowed: The user's permissions. The default allows everything.
            accounts: An accounts section that replaces the single user.
        """
        self._allowed, self._accounts = allowed, accounts
        self._directory = directory
        self._certificate = certificate
        self.ports, self._routes = free_ports(count), free_ports(count)
        self._processes = [None] * count

    def __enter__(self):
        for number in range(len(self.ports)):
            self.start(number)
        self.wait_for_leader()
        return self

    def __exit__(self, *exception):
        for process in self._processes:
            if process is not None:
                process.send_signal(signal.SIGCONT)
                process.kill()
                process.wait()

    @property
    def target(self):
        """The URL for `replog mirror --to`. The mirror discovers the other servers itself."""
        scheme = "tls" if self._certificate else "nats"
        return f"{scheme}://{LOGIN}@127.0.0.1:{self.ports[0]}/{STREAM}"

    def start(self, number):
        name = f"n{number}"
        settings = self._directory / f"{name}.conf"
        text = f'server_name: {name}\nlisten: "127.0.0.1:{self.ports[number]}"\n'
        user = f'user: {USER}, password: "{PASSWORD}"{self._allowed}'
        text += self._accounts or f"authorization {{ users: [ {{ {user} }} ] }}\n"
        text += f'jetstream {{ store_dir: "{self._directory / name}" }}\n'
        if self._certificate is not None:
            key = self._certificate.with_name("key.pem")
            text += f'tls {{ cert_file: "{self._certificate}", key_file: "{key}" }}\n'
        if len(self.ports) > 1:
            routes = ", ".join(f"nats://127.0.0.1:{port}" for port in self._routes)
            listen = f"127.0.0.1:{self._routes[number]}"
            text += f'cluster {{ name: tests, listen: "{listen}", routes: [{routes}] }}\n'
        settings.write_text(text)
        log = self._directory / f"{name}.log"
        self._processes[number] = subprocess.Popen(["nats-server", "-c", settings, "-l", log])

    def send(self, number, signal_number):
        process = self._processes[number]
        assert process is not None
        send_signal(process, signal_number)
        if signal_number is signal.SIGKILL:
            process.wait()

    def leader(self):
        """Return the number of the server that leads the stream."""
        info = self.call_jetstream(lambda stream: stream.stream_info(STREAM))
        assert info.cluster is not None
        return int((info.cluster.leader or "n0").removeprefix("n"))

    def wait_for_leader(self):
        """Wait until the servers accept stream requests."""

        def has_leader():
            try:
                self.call_jetstream(lambda stream: stream.account_info())
            except nats.errors.Error, OSError:
                return False
            return True

        wait_until(has_leader, "JetStream responds")

    def call_jetstream(self, request):
        """Return the result of one JetStream request."""

        async def run():
            async def ignore(error):
                pass

            scheme = "tls" if self._certificate else "nats"
            urls = [f"{scheme}://127.0.0.1:{port}" for port in self.ports]
            connection = await nats.connect(
                urls, allow_reconnect=False, max_reconnect_attempts=1, reconnect_time_wait=0,
                error_cb=ignore, user=USER, password=PASSWORD,
            )  # fmt: skip
            try:
                return await request(connection.jetstream(timeout=2))
            finally:
                await connection.close()

        return asyncio.run(run())

    def add(self, **settings):
        """Create the stream manually, as an operator would."""
        self.call_jetstream(lambda stream: stream.add_stream(CONFIG.evolve(**settings)))

    def last_sequence(self):
        """Return the stream's last sequence number, or 0 while it has no leader."""
        try:
            return self.call_jetstream(lambda stream: stream.stream_info(STREAM)).state.last_seq
        except nats.errors.Error, APIError, OSError:
            return 0

    def wait_for(self, count, explain=str):
        """Wait until the stream has this many messages."""
        wait_until(
            lambda: self.last_sequence() >= count,
            f"the stream has {count} messages",
            deadline_s=2 * DEADLINE_S,
            explain=lambda: f"{self.last_sequence()} messages\n{explain()}",
        )

    def stored(self, name=STREAM):
        """Return everything in a stream."""

        async def read(stream):
            count = (await stream.stream_info(name)).state.messages
            reader = await stream.pull_subscribe(
                "", stream=name, config=ConsumerConfig(ack_policy="none")
            )
            messages = []
            while len(messages) < count:
                for message in await reader.fetch(
                    min(1000, count - len(messages)), timeout=DEADLINE_S
                ):
                    headers = message.headers or {}
                    messages.append(
                        Stored(
                            int(headers["Replog-Id"]),
                            headers["Replog-Log"],
                            message.subject,
                            message.data.decode(),
                            headers["Replog-Time"],
                        )
                    )
            return messages

        return self.call_jetstream(read)
