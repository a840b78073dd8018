"""Witness cosignatures (c2sp.org/tlog-witness), and the handling of their refusals."""

import threading
from base64 import b64decode
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from replog import Client
from replog.testing import free_ports
from replog.tools.notary.checkpoints import Checkpoint, Signature
from replog.tools.notary.merkle import node_hash
from replog.tools.notary.signing import Signer
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, call, clean_environment
from tests.support.launching import launch
from tests.support.waiting import wait_until


def roots_from_consistency_proof(old, size, proof, old_root):
    """Return the old and the new root that a consistency proof leads to (RFC 9162, 2.1.4.2)."""
    node, last = old - 1, size - 1
    while node % 2:
        node, last = node // 2, last // 2
    hashes = [*proof]
    first = second = old_root if old & (old - 1) == 0 else hashes.pop(0)
    for item in hashes:
        if node % 2 or node == last:
            first, second = node_hash(item, first), node_hash(item, second)
            while not node % 2 and node:
                node, last = node // 2, last // 2
        else:
            second = node_hash(second, item)
        node, last = node // 2, last // 2
    return first, second


class Witness:
    """Signs a checkpoint if it extends the tree that the witness knows."""

    def __init__(self, name="witness.example"):
        self._signer, self._time = Signer(bytes(range(32)), name), 1_766_000_000
        self.responses = []
        """Scripted responses that are sent first, one per request."""
        self.size, self.root = 0, b""

    @property
    def key(self):
        return self._signer.verifier.key

    def respond(self, body):
        """Return the status and body of the response to an add-checkpoint request."""
        if self.responses:
            return self.responses.pop(0)
        head, note = body.split("\n\n", 1)
        first, *lines = head.split("\n")
        old, checkpoint = (
            int(first.removeprefix("old ")),
            Checkpoint.parse(note.encode(), "request"),
        )
        proof = [b64decode(line) for line in lines]
        if old != self.size:
            return 409, f"{self.size}\n"
        if old == checkpoint.size and self.root != checkpoint.root:
            return 409, ""
        if 0 < old < checkpoint.size:
            roots = roots_from_consistency_proof(old, checkpoint.size, proof, self.root)
            if roots != (self.root, checkpoint.root):
                return 422, ""
        self.size, self.root = checkpoint.size, checkpoint.root
        return 200, self.sign(checkpoint)

    def sign(self, checkpoint):
        self._time += 1
        private = Ed25519PrivateKey.from_private_bytes(self._signer.seed)
        value = private.sign(f"cosignature/v1\ntime {self._time}\n{checkpoint.text}".encode())
        verifier = self._signer.verifier
        return Signature(
            verifier.name, verifier.timestamped_id, self._time.to_bytes(8) + value
        ).line


@contextmanager
def serve_witness(witness):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            assert self.path == "/add-checkpoint"
            status, response = witness.respond(body)
            self.send_response(status)
            self.send_header("Content-Length", str(len(response.encode())))
            self.end_headers()
            self.wfile.write(response.encode())

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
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


def test_each_witness_signs_once_and_another_tree_stops_the_notary(url, tmp_path):
    item, two, directory = Witness("one.example"), Witness("two.example"), tmp_path / "notary"
    with serve_witness(item) as at_one, serve_witness(two) as at_two, Client(url) as client:
        options = ["--witness", at_one, item.key, "--url", url, f"--witness={at_two}", two.key]
        for messages in ("abc", "", "d", "efghijk"):
            if messages:
                client.append_many([*messages])
            assert invoke("notary", *options, directory, "--once").exit_code == 0
            note = (directory / "checkpoint").read_text()
            assert (note.count(" one.example "), note.count(" two.example ")) == (1, 1)
        item.root = bytes(32)
        for _ in ("the same size", "a larger tree"):
            assert invoke("notary", directory, "--once", *options).exit_code == 7
            client.append("m")


@pytest.mark.parametrize(
    ("responses", "code"),
    [
        ([(409, "1\n"), (409, "2\n")], 0),
        ([(409, "")], 1),
        ([(409, "99999\n")], 1),
        ([(403, "")], 1),
        ([(404, "")], 1),
        ([(200, "no signature\n")], 1),
        ([(200, Witness().sign(Checkpoint("another tree", 1, bytes(32))))], 1),
    ],
)
def test_stale_size_is_retried_and_a_refusal_is_not_tampering(url, tmp_path, responses, code):
    witness = Witness()
    witness.responses = [*responses]
    with serve_witness(witness) as at, Client(url) as client:
        client.append_many([*"abc"])
        result = invoke("notary", tmp_path, "--url", url, "--once", "--witness", at, witness.key)
    assert result.exit_code == code, result.output
    assert "signed up to entry" in result.output


def test_signature_without_a_time_is_no_cosignature(url, tmp_path):
    signer = Signer(bytes(32), "witness.example")
    private = Ed25519PrivateKey.from_private_bytes(signer.seed)

    def sign_only_the_text(checkpoint):
        value = private.sign(checkpoint.text.encode())
        return Signature(signer.verifier.name, signer.verifier.plain_id, value).line

    witness = Witness()
    witness.sign = sign_only_the_text
    with serve_witness(witness) as at, Client(url) as client:
        client.append("x")
        options = ["--url", url, "--once", "--witness", at, signer.verifier.key]
        result = invoke("notary", tmp_path, *options)
    assert (result.exit_code, "no valid signature" in result.stderr) == (1, True)


def test_proof_uses_the_earliest_cosigned_checkpoint_and_verify_can_require_it(url, tmp_path):
    witness, directory, proof, ids = Witness(), tmp_path / "notary", tmp_path / "proof", []
    with serve_witness(witness) as at, Client(url) as client:
        for is_witnessed in (False, True, True, False):
            ids.append(client.append_many(["x"]).last)
            options = ["--witness", at, witness.key] * is_witnessed
            result = invoke("notary", directory, "--url", url, "--once", *options)
    key = result.stdout.removeprefix("verifier key: ")
    for entry, size, code in ((ids[0], ids[1], 0), (ids[2], ids[2], 0), (ids[3], ids[3], 1)):
        result = invoke("prove", entry, "--notary", directory, "--url", url)
        assert ("no witness has cosigned" in result.stderr) == bool(code)
        proof.write_bytes(result.stdout_bytes)
        assert f"entry {entry} of {size}," in invoke("verify", proof, "--key", key).stdout
        assert invoke("verify", proof, "--key", key, "--witness", witness.key).exit_code == code
    result = invoke("export", tmp_path / "export", "--notary", directory, "--url", url)
    assert (result.exit_code, f"no witness has cosigned entry {ids[3]}" in result.stderr) == (
        0,
        True,
    )
    result = invoke(
        "export", tmp_path / "none", "--topic", "typo", "--notary", directory, "--url", url
    )
    assert (result.exit_code, "typo" in result.stderr) == (1, True)


def test_metric_counts_the_failures_of_each_witness(url, tmp_path):
    good, flaky, [port] = Witness("good.example"), Witness("flaky.example"), free_ports(1)
    flaky.responses = [(503, ""), (200, "no signature\n")]
    directory, metrics = tmp_path / "notary", f"http://127.0.0.1:{port}/metrics"
    with serve_witness(good) as at_good, serve_witness(flaky) as at_flaky, Client(url) as client:
        client.append("x")
        arguments = ["notary", directory, "--url", url, "--port", port, "--every", 0.1]
        arguments += ["--witness", at_good, good.key, "--witness", at_flaky, flaky.key]
        process = launch([*map(str, arguments)], clean_environment(), tmp_path / "notary.log")
        try:
            wait_until(lambda: good.size and flaky.size, "both witnesses have cosigned")
            lines = call("GET", metrics).text.splitlines()
        finally:
            process.kill()
            process.wait()
    assert 'replog_notary_witness_failures_total{witness="flaky.example"} 2.0' in lines
    assert 'replog_notary_witness_failures_total{witness="good.example"} 0.0' in lines


def test_unreachable_witness_fails_once_and_a_malformed_key_is_a_usage_error(url, tmp_path):
    with Client(url) as client:
        client.append("x")
    arguments = ["notary", tmp_path / "notary", "--url", url, "--once", "--witness"]
    with serve_witness(witness := Witness()) as at:
        pass
    result = invoke(*arguments, at, witness.key)
    assert (result.exit_code, "is unreachable" in result.output) == (1, True), result.output
    assert invoke(*arguments, at, "no key").exit_code == 2
