"""The standalone verifier: it accepts exactly what was signed, and names what it cannot check."""

import ast
import csv
import functools
import io
import json
import re
import shutil
import subprocess
import sys
from base64 import b64encode
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from replog.tools.notary import verify
from replog.tools.notary.checkpoints import Signature
from replog.tools.notary.merkle import leaf_hash, perfect_tree_root
from replog.tools.notary.signing import Signer
from tests.cli.runner import invoke
from tests.support.formulas import GUARDED_CELLS, HARMLESS_TEXTS
from tests.support.variants import slow_except

RELEASED = Path(__file__).parent / "releases" / "1.0.0"
KEY = (RELEASED / "verifier-key.txt").read_text().strip()


@pytest.fixture(scope="module", autouse=True)
def _check_each_signature_once():
    """The verifier's pure-Python Ed25519 would take most of the time of these tests."""
    with patch.object(verify, "is_signed", functools.cache(verify.is_signed)):
        yield


@pytest.fixture
def export(tmp_path):
    return shutil.copytree(RELEASED / "export", tmp_path / "export")


def test_verifier_runs_on_python_3_8_without_packages():
    source = Path(verify.__file__).read_text()
    ast.parse(source, feature_version=(3, 8))
    command = [sys.executable, "-I", "-S", verify.__file__, KEY, RELEASED / "export"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert result.stdout.startswith("OK: entries 1 to 7, of which 0 appear only as hashes, signed ")


@pytest.mark.parametrize("seed", slow_except(range(5), 0))
def test_signature_check_agrees_with_the_library(seed):
    key = Ed25519PrivateKey.from_private_bytes(bytes([seed]) * 32)
    public, signature = key.public_key().public_bytes_raw(), key.sign(b"text")
    assert verify.is_signed(b"text", signature, public)
    assert not verify.is_signed(b"Text", signature, public)
    assert not verify.is_signed(b"text", signature + b"\0", public)
    assert not verify.is_signed(b"text", signature, (2).to_bytes(32, "little"))
    unreduced = int.from_bytes(signature[32:], "little") + verify.ORDER
    assert not verify.is_signed(b"text", signature[:32] + unreduced.to_bytes(32, "little"), public)


def mutations(data, random):
    """Yield the file with each line deleted, repeated and moved, and each field changed."""
    lines = data.splitlines(keepends=True)
    yield b""
    for at, line in enumerate(lines):
        yield b"".join(lines[:at] + lines[at + 1 :])
        yield b"".join([*lines[:at], line, *lines[at:]])
        yield b"".join([line, *lines[:at], *lines[at + 1 :]])
        yield b"".join(lines[:at])
    for field in re.finditer(rb"[\w+/=-]+", data):
        flipped = bytearray(field[0])
        flipped[random.randrange(len(flipped))] ^= 1 << random.randrange(8)
        for new in (flipped, b"", b"-" + field[0], field[0] + b"0", b"%d" % random.randrange(9)):
            yield data[: field.start()] + new + data[field.end() :]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["export", "export-topic"])
def test_changed_export_is_rejected_or_reports_the_signed_entries(name, tmp_path):
    export, random = shutil.copytree(RELEASED / name, tmp_path / name), Random(48)
    expected = verify.main(KEY, str(export))
    assert expected[0] == 0
    for file in sorted(export.iterdir()):
        original = file.read_bytes()
        for changed in set(mutations(original, random)) - {original}:
            file.write_bytes(changed)
            result = verify.main(KEY, str(export))
            if result[0] == 0:  # only the list of signatures has more than one valid form
                assert result == expected
                dash = "\N{EM DASH}".encode()
                assert dash in original
                assert changed.partition(dash)[0] == original.partition(dash)[0]
            else:
                assert name in result[1], "the message names the file"
        file.unlink()
        assert verify.main(KEY, str(export))[0] == 1
        file.write_bytes(original)


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        ({2: '"hidden":1'}, 0),
        ({2: '"hidden":1', 6: '"hidden":-1'}, 7),
        ({2: '"hidden":0'}, 7),
        ({2: '"hidden":true'}, 7),
        ({2: '"id":3,"message":"invented","hidden":1'}, 7),
    ],
)
def test_entry_replaced_by_its_hash_is_counted_or_rejected(export, lines, code):
    entries = (export / "entries.jsonl").read_bytes().splitlines()
    table = (export / "entries.csv").read_bytes()
    for index, fields in lines.items():
        table = table.replace(verify.csv_row(entries[index], version=1), b"")
        entries[index] = f'{{{fields},"hash":"{leaf_hash(entries[index]).hex()}"}}'.encode()
    (export / "entries.jsonl").write_bytes(b"\n".join(entries) + b"\n")
    (export / "entries.csv").write_bytes(table)
    result = invoke("verify", export, "--key", KEY)
    assert result.exit_code == code, result.output
    assert ("of which 1 appear only as hashes" in result.output) is (code == 0)
    assert ("NOT PROVED: that the export is complete" in result.stdout) is (code == 0)
    assert "complete between" not in result.output


@pytest.mark.parametrize(("name", "is_complete"), [("export", True), ("export-topic", False)])
def test_verdict_says_what_the_export_covers(name, is_complete):
    code, report = verify.main(KEY, str(RELEASED / name))
    assert (code, report[:3]) == (0, "OK:")
    assert ("is complete between its first and its last entry" in report) is is_complete
    assert ("be anything, including one of the customer" in report) is not is_complete
    assert "Nothing before the first entry or after the last entry is covered" in report
    assert 'First entry, stored at 2026-12-25T23:44:02.389Z:\n{"id":1,' in report
    assert 'Last entry, stored at 2026-12-25T23:44:03.048Z:\n{"id":7,' in report


@pytest.mark.parametrize(
    ("name", "old", "new", "code"),
    [
        ("entries.jsonl", b"paid", b"PAID", 7),
        ("entries.csv", b"paid", b"PAID", 7),
        ("last.tlog-proof", b"index 6", b"index 5", 7),
        ("entries.jsonl", b"\n", b"\r\n", 1),
        ("entries.jsonl", "ü".encode(), "ü".encode("latin-1"), 1),
        ("first.tlog-proof", b"\n", b"\r\n", 1),
        ("first.tlog-proof", b"@v1", b"@v9", 1),
        ("entries.csv", b"\r\n", b"\n", 1),
        ("entries.csv", b"\n-z", b"\r\n-z", 1),
        ("entries.csv", b'"', b"", 1),
    ],
)
def test_forgery_exits_7_and_a_converted_file_exits_1(export, name, old, new, code):
    (export / name).write_bytes((export / name).read_bytes().replace(old, new))
    result = invoke("verify", export, "--key", KEY)
    assert (result.exit_code, verify.main(KEY, str(export))[0]) == (code, code), result.output
    assert name in result.stderr


def write_signed_export(directory, leaves):
    """Write an export of four leaves, and the proof of the second one. Return the verifier key."""

    def parent(left, right):
        return sha256(b"\1" + left + right).digest()

    signer, (a, b, c, d) = Signer.generate("x"), map(leaf_hash, leaves)
    note = signer.sign(4, parent(parent(a, b), parent(c, d)), seconds=1).note
    proofs = {
        "first": (0, b, parent(c, d)),
        "second": (1, a, parent(c, d)),
        "last": (3, c, parent(a, b)),
    }
    for name, (index, *siblings) in proofs.items():
        extra, near, far = (b64encode(data).decode() for data in (leaves[index], *siblings))
        proof = f"c2sp.org/tlog-proof@v1\nextra {extra}\nindex {index}\n{near}\n{far}\n\n{note}"
        (directory / f"{name}.tlog-proof").write_bytes(proof.encode())
    table = verify.CSV_HEADER
    for id_, leaf in enumerate(leaves, 1):
        if not leaf.endswith(b",}"):
            entry = json.loads(leaf)
            row = f'{id_},"t","","","{entry["message"]}",{leaf_hash(leaf).hex()}\r\n'
            table += row.encode()
    (directory / "entries.csv").write_bytes(table)
    (directory / "entries.jsonl").write_bytes(b"\n".join([*leaves, b""]))
    return signer.verifier.key


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        (rb'"message":"message, message"', 0),
        (rb'"message":"paid","message":"refunded"', 7),
        (rb'"message":"paid", "\u006dessage" :"refunded"', 7),
        (rb'"message":"paid","time":"t"', 7),
        (rb'"message":{"paid":1,"paid":0}', 7),
        (rb'"message":{"paid":1}', 7),
        (rb'"message":[{"paid":1,"paid":0}]', 7),
        (rb'"message":[{"paid":1}]', 7),
        (rb'"message":"paid","later":[1,[{}]]', 7),
        (rb'"message":"paid","later":[1,2]', 0),
    ],
)
@pytest.mark.parametrize("name", ["", "second.tlog-proof"], ids=["export", "proof"])
def test_entry_with_a_duplicate_key_is_rejected_even_if_signed(tmp_path, name, fields, code):
    leaves = [b'{"id":%d,"time":"t","message":"m"}' % id_ for id_ in range(1, 5)]
    leaves[1] = b'{"id":2,"time":"t",%b}' % fields
    key = write_signed_export(tmp_path, leaves)
    result = invoke("verify", tmp_path / name, "--key", key)
    assert (result.exit_code, verify.main(key, str(tmp_path / name))[0]) == (code, code)
    cause = f"{name or 'entries.jsonl, line 2'}: an entry has a duplicate key"
    assert (cause in result.stderr) is (code == 7)


def test_invalid_json_cannot_hide_a_duplicate_key(tmp_path):
    leaves = [b'{"id":%d,"time":"t","message":"m"}' % id_ for id_ in range(1, 5)]
    leaves[1] = b'{"id":2,"message":"paid","message":"refunded",}'
    code, report = verify.main(write_signed_export(tmp_path, leaves), str(tmp_path))
    assert (code, "line 2" in report) == (7, True)


@pytest.mark.parametrize("leaf", [b'{"message":"m"}', rb'{"id":2,"message":"m","by":"\ud800"}'])
def test_proof_of_an_unreadable_entry_is_not_checked(tmp_path, leaf):
    leaves = [b'{"id":%d,"time":"t","message":"m"}' % id_ for id_ in range(1, 5)]
    leaves[1] = leaf
    key = write_signed_export(tmp_path, leaves)
    assert verify.main(key, str(tmp_path / "second.tlog-proof"))[0] == 1


def test_empty_export_with_swapped_proofs_is_not_called_complete(tmp_path):
    leaves = [b'{"id":%d,"time":"t","message":"m"}' % id_ for id_ in range(1, 5)]
    key = write_signed_export(tmp_path, leaves)
    (tmp_path / "first.tlog-proof").replace(tmp_path / "last.tlog-proof")
    (tmp_path / "second.tlog-proof").replace(tmp_path / "first.tlog-proof")
    (tmp_path / "entries.jsonl").write_bytes(b"")
    (tmp_path / "entries.csv").write_bytes(verify.CSV_HEADER)
    assert verify.main(key, str(tmp_path))[0] == 7


SIGNER = Signer(bytes(32), "notary")
LEAF = b'{"id":1,"time":"t","message":"paid"}'
OTHER_LEAF = LEAF.replace(b"paid", b"free")
CHECKPOINT = SIGNER.sign(1, leaf_hash(LEAF), seconds=1)


@pytest.mark.parametrize(
    ("leaf", "index", "checkpoint", "code"),
    [
        (LEAF, 0, CHECKPOINT, 0),
        (OTHER_LEAF, 0, CHECKPOINT, 7),
        (LEAF, 1, CHECKPOINT, 7),
        (OTHER_LEAF, 0, replace(CHECKPOINT, root=leaf_hash(OTHER_LEAF)), 7),
        (LEAF, 0, Signer(b"x" * 32, "notary").sign(1, leaf_hash(LEAF), seconds=1), 7),
    ],
    ids=["original", "other entry", "other index", "other root", "other key with the same name"],
)
def test_proof_needs_every_link_from_the_entry_to_the_key(tmp_path, leaf, index, checkpoint, code):
    head = f"c2sp.org/tlog-proof@v1\nextra {b64encode(leaf).decode()}\nindex {index}\n"
    (tmp_path / "proof").write_bytes(f"{head}\n{checkpoint.note}".encode())
    assert verify.main(SIGNER.verifier.key, str(tmp_path / "proof"))[0] == code


def cosign(proof):
    """Add a signature by SIGNER, as a witness would."""
    text = proof.read_bytes().split(b"\n\n")[1] + b"\n"
    value = Ed25519PrivateKey.from_private_bytes(SIGNER.seed).sign(
        b"cosignature/v1\ntime 0\n" + text
    )
    signature = Signature(SIGNER.verifier.name, SIGNER.verifier.timestamped_id, bytes(8) + value)
    proof.write_bytes(proof.read_bytes() + signature.line.encode())


@pytest.mark.parametrize("names", [("first", "last"), ("last", "first")])
def test_witness_must_sign_both_proofs_and_cannot_replace_the_notary(export, names):
    for name, code in zip(names, (1, 0), strict=True):
        cosign(export / f"{name}.tlog-proof")
        assert verify.main(KEY, str(export), SIGNER.verifier.key)[0] == code
        result = invoke("verify", export, "--key", KEY, "--witness", SIGNER.verifier.key)
        assert result.exit_code == code
    assert verify.main(SIGNER.verifier.key, str(export))[0] == 7


def test_entry_that_was_changed_in_both_files_is_rejected(export):
    leaves = (export / "entries.jsonl").read_bytes().splitlines()
    leaves[2] = leaves[2].replace(b'"message":"', b'"message":"not ')
    rows = [verify.csv_row(leaf, version=1) for leaf in leaves]
    (export / "entries.jsonl").write_bytes(b"\n".join([*leaves, b""]))
    (export / "entries.csv").write_bytes(b"".join([verify.CSV_HEADER, *rows]))
    assert verify.main(KEY, str(export))[0] == 7


def test_row_that_was_added_to_the_csv_is_rejected(export):
    table = export / "entries.csv"
    table.write_bytes(table.read_bytes() + verify.csv_row(b'{"id":8,"message":"invented"}'))
    assert verify.main(KEY, str(export))[0] == 7


@pytest.mark.parametrize(("position", "count"), [(0, 3), (1, 2)])
def test_hash_can_replace_only_a_whole_subtree(export, position, count):
    lines = (export / "entries.jsonl").read_bytes().splitlines(keepends=True)
    lines[position : position + count] = [b'{"hidden":%d,"hash":"%b"}\n' % (count, b"0" * 64)]
    (export / "entries.jsonl").write_bytes(b"".join(lines))
    code, report = verify.main(KEY, str(export))
    assert (code, "cannot be omitted" in report) == (7, True)


def test_hash_cannot_understate_how_many_entries_it_hides(tmp_path):
    leaves = [b'{"id":%d,"time":"t","message":"m"}' % id_ for id_ in range(1, 5)]
    key = write_signed_export(tmp_path, leaves)
    root = perfect_tree_root([*map(leaf_hash, leaves)])
    (tmp_path / "entries.jsonl").write_text(json.dumps({"hidden": 1, "hash": root.hex()}))
    (tmp_path / "entries.csv").write_bytes(verify.CSV_HEADER)
    assert verify.main(key, str(tmp_path))[0] == 7


def test_proof_with_a_surplus_hash_is_rejected(export):
    proof = export / "last.tlog-proof"
    proof.write_bytes(proof.read_bytes().replace(b"\n\n", b"\n%b\n\n" % b64encode(bytes(32)), 1))
    assert verify.main(KEY, str(proof))[0] == 7


def test_forgery_decides_the_exit_code_of_several_paths(export):
    (export / "entries.jsonl").write_bytes(b"")
    paths = [export, export / "typo", RELEASED / "export"]
    assert invoke("verify", *paths, "--key", KEY).exit_code == 7


def test_unsigned_duplicate_key_is_rejected(export):
    lines = export / "entries.jsonl"
    lines.write_bytes(lines.read_bytes().replace(b'"id":6,', b'"id":6,"message":"invented",'))
    assert verify.main(KEY, str(export))[0] == 7


def test_key_and_path_mistakes_are_not_reported_as_forgery(export):
    assert invoke("verify", export, "--key", f"verifier key: {KEY}\n").exit_code == 0
    assert invoke("verify", export, "--key", KEY.replace("replog", "replag")).exit_code == 1
    assert invoke("verify", export, "--key", KEY[:-1]).exit_code == 2
    assert invoke("verify", export / "typo", "--key", KEY).exit_code == 1
    assert invoke("verify", export).exit_code == 2
    assert invoke("verify", export, "--key", Signer.generate("x").verifier.key).exit_code == 7


def test_file_that_is_not_a_proof_is_not_called_a_converted_one(export, tmp_path):
    for path in (shutil.make_archive(tmp_path / "sent", "zip", export), export / "entries.csv"):
        code, report = verify.main(KEY, str(path))
        assert (code, "unpacked directory" in report) == (1, True), report
    proof = export / "last.tlog-proof"
    proof.write_text(proof.read_text(), encoding="utf-16")
    assert "encoding were changed" in verify.main(KEY, str(proof))[1]


def test_data_directory_does_not_pass_when_a_key_is_given():
    assert invoke("verify", RELEASED / "data").exit_code == 0
    assert invoke("verify", RELEASED / "data", "--key", KEY).exit_code == 1


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("message", ["=1", "\0=1", "a;=1", "a\n+1", 'a;"=1"', "a\t@b", "a;\0 -1"])
def test_no_csv_cell_starts_like_a_formula(message, separator):
    row = verify.csv_row(json.dumps({"id": 1, "message": message, "topic": message}).encode())
    rows = csv.reader(io.StringIO(row.decode().replace("\0", "")), delimiter=separator)
    assert [cell for cells in rows for cell in cells if re.match(" *[=+@-]", cell)] == []


@pytest.mark.parametrize("text", [*GUARDED_CELLS, *HARMLESS_TEXTS])
def test_csv_changes_a_message_only_where_it_has_a_formula(text):
    row = verify.csv_row(json.dumps({"id": 1, "message": text}).encode())
    [cells] = csv.reader(io.StringIO(row.decode(), newline=""))
    assert cells[-2] == GUARDED_CELLS.get(text, text)


def test_csv_of_version_2_keeps_its_own_apostrophes():
    leaf = json.dumps({"id": 1, "message": '{"note":"Visa;+fee"}'}).encode()
    assert b"Visa;'+fee" in verify.csv_row(leaf, version=2)


def test_csv_escapes_control_characters_except_in_the_earlier_versions():
    leaf = json.dumps({"id": 1, "message": "a\x1b[2J\u202eb\u3000c\nd"}).encode()
    assert '"a\\u001b[2J\\u202eb\u3000c\nd"' in verify.csv_row(leaf).decode()
    assert '"a\x1b[2J\u202eb\u3000c\nd"' in verify.csv_row(leaf, version=2).decode()


@pytest.mark.parametrize(("version", "code"), [(2, 0), (3, 0), (4, 1)])
def test_csv_is_checked_by_its_version_unless_that_is_unknown(export, version, code):
    leaves = (export / "entries.jsonl").read_bytes().splitlines()
    rows = [verify.csv_row(leaf, version) for leaf in leaves]
    (export / "entries.csv").write_bytes(b"".join([verify.CSV_HEADER, *rows]))
    (export / "csv-version.txt").write_text(f"{version}\n")
    assert verify.main(KEY, str(export))[0] == code
