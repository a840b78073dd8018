"""Witnesses (c2sp.org/tlog-witness): their signatures are added, and what they refuse counts.

NETWORK.
"""

import threading
from base64 import b64decode
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from replog import Client
from replog.notary.checkpoints import Checkpoint
from replog.notary.signing import Signer, Verifier, signature_line
from replog.notary.verify import node_hash
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster


def root_of_growth(old, size, proof, old_root):
    """Return the old and the new root that a consistency proof leads to (RFC 9162, 2.1.4.2)."""
    node, last = old - 1, size - 1
    while node % 2:
        node, last = node // 2, last // 2
    hashes = [*proof]
    first = second = old_root if old & (old - 1) == 0 else hashes.pop(0)
    for one in hashes:
        if node % 2 or node == last:
            first, second = node_hash(one, first), node_hash(one, second)
            while not node % 2 and node:
                node, last = node // 2, last // 2
        else:
            second = node_hash(second, one)
        node, last = node // 2, last // 2
    return first, second


class Witness:
    """Signs what continues the tree that it knows."""

    def __init__(self):
        self._signer = Signer(bytes(range(32)), "witness.example")
        self.size, self.root = 0, b""

    @property
    def key(self):
        return self._signer.verifier_key

    def judge(self, body):
        """Return status and answer."""
        head, note = body.split("\n\n", 1)
        first, *lines = head.split("\n")
        old, checkpoint = int(first.removeprefix("old ")), Checkpoint.parse(note.encode())
        proof = [b64decode(line) for line in lines]
        if old != self.size:
            return 409, f"{self.size}\n"
        if old == checkpoint.size and self.root != checkpoint.root:
            return 409, ""
        if 0 < old < checkpoint.size:
            roots = root_of_growth(old, checkpoint.size, proof, self.root)
            if roots != (self.root, checkpoint.root):
                return 422, ""
        self.size, self.root = checkpoint.size, checkpoint.root
        return 200, self.sign(checkpoint)

    def sign(self, checkpoint):
        key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
        signed = f"cosignature/v1\ntime 1766000000\n{checkpoint.text}".encode()
        data = self._signer.sign(0, b"", 0).note.splitlines()[-1].split()[2]
        key_id = b64decode(data)[:4]
        time = (1_766_000_000).to_bytes(8, "big")
        return signature_line("witness.example", key_id + time + key.sign(signed))


@contextmanager
def served(witness):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            assert self.path == "/add-checkpoint"
            status, answer = witness.judge(body)
            self.send_response(status)
            self.send_header("Content-Length", str(len(answer.encode())))
            self.end_headers()
            self.wfile.write(answer.encode())

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("nodes"), secondaries=0) as cluster:
        yield cluster.start_all().urls[0]


def test_a_witness_signs_what_continues_its_tree_and_another_tree_ends_the_notary(url, tmp_path):
    witness, folder = Witness(), tmp_path / "notary"
    with served(witness) as at, Client(url) as client:
        words = ["notary", folder, "--url", url, "--once", "--witness", at, witness.key]
        for messages in ("abc", "d", "efghijk", "l"):
            client.append_many([*messages])
            assert invoke(*words).exit_code == 0
            checkpoint = Checkpoint.parse((folder / "checkpoint").read_bytes())
            [line] = Verifier(witness.key).cosignatures(checkpoint.note, checkpoint)
            assert witness.size == checkpoint.size
            assert invoke(*words).exit_code == 0
            assert (folder / "checkpoint").read_text().count(line) == 1, "once is enough"
        witness.root = bytes(32)
        client.append("m")
        done = invoke(*words)
        assert (done.exit_code, "knows another tree" in done.output) == (7, True), done.output


def test_a_witness_that_is_away_delays_nothing_and_a_wrong_key_is_said(url, tmp_path):
    with Client(url) as client:
        client.append("x")
    words = ["notary", tmp_path / "notary", "--url", url, "--once", "--witness"]
    with served(witness := Witness()) as at:
        pass
    done = invoke(*words, at, witness.key)
    assert (done.exit_code, "is away" in done.output) == (0, True), done.output
    assert "signed up to entry" in done.output
    assert invoke(*words, at, "no key").exit_code == 2
