"""Verify an audit log export, or the proof of one entry. Needs only Python 3.8 or later.

It uses no network. Usage: python3 verify.py KEY PATH [WITNESS_KEY ...]
Get KEY and this program from a source that you trust, not from the sender of the export.
Exit status: 0 verified (OK), 7 does not match the signature (WRONG), 1 could not be checked.
"""

# Why "OK" can be trusted:
#
# 1. The notary signs the root hash of a Merkle tree whose leaves are the log's entries.
# 2. A proof has one entry, and the hashes that lead from it to such a root (`check_proof`).
#    Those on the entry's left, its "frontier", cover all earlier entries.
# 3. An export has the proofs of its first and last entries. Adding its lines to the first frontier
#    gives the frontier after the last entry only if no line was changed, added or removed
#    (`check_export`).
#
# "OK" alone does not mean that an export is complete. Its sender chooses the first and the last
# entry, and can replace any entry by its hash without changing a frontier (`describe_export`).

from __future__ import annotations

import json
import os
import re
import sys
from base64 import b64decode, b64encode
from collections.abc import Iterable
from hashlib import sha256, sha512
from time import gmtime, strftime
from typing import BinaryIO, NamedTuple

BYTES_MAX = 48 << 20  # the size limit of a proof or a line; the largest possible entry fits


class MismatchError(Exception):
    """The content is not what was signed. An inconclusive check raises ValueError or OSError."""


def require_original_encoding(data: bytes, path: str) -> None:
    byte_order_marks = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")
    if b"\r" in data or data.startswith(byte_order_marks):
        raise ValueError(f"{path}: its line endings or encoding were changed; use the original")


# --- Ed25519 signatures (RFC 8032, section 5.1) -------------------------------------------------

P = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
CURVE_D = -121665 * pow(121666, -1, P) % P
BASE_X = 0x216936D3CD6E53FEC0A4E231FDD6DC5C692CC7609525A7B2C9562D608F25D51A
BASE_Y = 4 * pow(5, -1, P) % P


class Point(NamedTuple):
    """The point (x / z, y / z). Division modulo P is slow, so only `encode_point` divides."""

    x: int
    y: int
    z: int = 1


def point_add(a: Point, b: Point) -> Point:
    """Add by the Edwards addition law, with both fractions over a common denominator."""
    z = a.z * b.z % P
    product = CURVE_D * a.x * b.x * a.y * b.y % P
    x_denominator = z * z + product
    y_denominator = z * z - product
    x = z * (a.x * b.y + b.x * a.y) * y_denominator
    y = z * (a.y * b.y + a.x * b.x) * x_denominator
    return Point(x % P, y % P, x_denominator * y_denominator % P)


def point_multiply(number: int, point: Point) -> Point:
    result = Point(0, 1)  # the neutral element
    while number:
        if number % 2:
            result = point_add(result, point)
        point = point_add(point, point)
        number //= 2
    return result


def encode_point(point: Point) -> bytes:
    x = point.x * pow(point.z, -1, P) % P
    y = point.y * pow(point.z, -1, P) % P
    return (y + (x % 2) * 2**255).to_bytes(32, "little")


def decode_point(data: bytes) -> Point | None:
    """Recover x from y and from its own lowest bit. Return None if there is no such point."""
    x_lowest_bit, y = divmod(int.from_bytes(data, "little"), 2**255)
    x_squared = (y * y - 1) * pow(CURVE_D * y * y + 1, -1, P) % P
    x = pow(x_squared, (P + 3) // 8, P)
    if x * x % P != x_squared:
        x = x * pow(2, (P - 1) // 4, P) % P
    if x * x % P != x_squared or y >= P:
        return None
    return Point(x if x % 2 == x_lowest_bit else P - x, y)


def is_signed(message: bytes, signature: bytes, key: bytes) -> bool:
    """Verify a signature (R, s): R must equal s * B - h * A, for the base point B and the key A."""
    a = decode_point(key)
    r = signature[:32]
    s = int.from_bytes(signature[32:], "little")
    if a is None or s >= ORDER or len(signature) != 64:
        return False
    h = int.from_bytes(sha512(r + key + message).digest(), "little") % ORDER
    s_times_b = point_multiply(s, Point(BASE_X, BASE_Y))
    minus_h_times_a = point_multiply(h, Point(P - a.x, a.y))
    return encode_point(point_add(s_times_b, minus_h_times_a)) == r


# --- signed notes (c2sp.org/signed-note, c2sp.org/tlog-cosignature) -----------------------------

KEY_REGEX = re.compile(r"(?P<name>[^\s+]+)\+(?P<id>[0-9a-f]{8})\+(?P<data>[A-Za-z0-9+/]{44})\s*$")
NUMBER = "(?:0|[1-9][0-9]{0,18})"
HASH = "[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]="  # 32 bytes in Base64, whose unused bits are zero
NAME = r"[^\0-\40\s+]+"
NOTE = (
    rf"(?P<checkpoint>{NAME}\n{NUMBER}\n{HASH}\n)\n"
    rf"(?P<signatures>(?:\u2014 {NAME} [A-Za-z0-9+/]{{7,}}=?=?\n)+)"
)


class Key(NamedTuple):
    """A public key. It has one id for plain signatures, and one for those that cover a time."""

    name: str
    public: bytes
    plain_id: bytes
    timed_id: bytes


def parse_key(text: str) -> Key:
    if match := KEY_REGEX.search(text):
        public = b64decode(match["data"])[1:]  # The first byte is the type of signature.
        plain_id = sha256(match["name"].encode() + b"\n\x01" + public).digest()[:4]
        timed_id = sha256(match["name"].encode() + b"\n\x04" + public).digest()[:4]
        if match["id"] in (plain_id.hex(), timed_id.hex()):
            return Key(match["name"], public, plain_id, timed_id)
    raise ValueError(f"the key {text!r} is incomplete or mistyped: copy it again")


def signing_time(checkpoint: str, signatures: str, key_text: str, path: str) -> int | None:
    """Check every signature by a key. Return the time that it signed, or None if it signed none."""
    key = parse_key(key_text)
    seconds = None
    for line in dict.fromkeys(signatures.splitlines()):  # A repeated line is checked only once.
        _, signer, encoded = line.split()
        data = b64decode(encoded + "==")
        key_id = data[:4]
        signature = data[4:]
        if signer != key.name or key_id not in (key.plain_id, key.timed_id):
            continue
        message = checkpoint
        if key_id == key.timed_id:
            seconds = int.from_bytes(signature[:8], "big")
            signature = signature[8:]
            message = f"cosignature/v1\ntime {seconds}\n{checkpoint}"
        if not is_canonical(encoded) or not is_signed(message.encode(), signature, key.public):
            raise MismatchError(f"{path}: a signature by {key.name} is invalid")
    return seconds


def is_canonical(base64: str) -> bool:
    """Return whether this is the standard spelling. Python's decoder accepts others too."""
    return len(base64) % 4 == 0 and b64encode(b64decode(base64 + "==")).decode() == base64


# --- Merkle trees (RFC 9162, section 2.1) -------------------------------------------------------


def leaf_hash(leaf: bytes) -> bytes:
    return sha256(b"\x00" + leaf).digest()


def parent_hash(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + left + right).digest()


def proven_frontier(
    leaf: bytes, position: int, siblings: list[bytes], tree_size: int, root: bytes
) -> list[bytes] | None:
    """Climb from a leaf to the root. Return its frontier, or None if it is not in that tree."""
    if position >= tree_size:
        return None
    unused = list(siblings)
    frontier: list[bytes] = []
    node = leaf_hash(leaf)
    last_position = tree_size - 1
    while last_position > 0:
        if not unused:
            return None
        if position % 2:
            frontier.insert(0, unused.pop(0))
            node = parent_hash(frontier[0], node)
        elif position < last_position:  # The last node of a level has no sibling on its right.
            node = parent_hash(node, unused.pop(0))
        position //= 2
        last_position //= 2
    return frontier if node == root and not unused else None


def add_subtree(frontier: list[bytes], position: int, node: bytes) -> list[bytes]:
    """Return the frontier after the subtree `node`, which has this position on its level."""
    frontier = list(frontier)
    while position % 2:  # A right child completes its parent.
        node = parent_hash(frontier.pop(), node)
        position //= 2
    return [*frontier, node]


# --- the proof of one entry (c2sp.org/tlog-proof) -----------------------------------------------

PROOF = (
    r"c2sp\.org/tlog-proof@v1\n"
    r"extra (?P<leaf>[!-~]+)\n"
    rf"index (?P<position>{NUMBER})\n"
    rf"(?P<siblings>(?:{HASH}\n)*)\n{NOTE}"
)
TEXT_FIELDS = ("time", "by", "topic", "message")
LONE_SURROGATE = re.compile(r"[\ud800-\udfff]")


class ProvenEntry(NamedTuple):
    text: str
    position: int  # the entry's id minus 1
    frontier: list[bytes]
    tree_size: int
    signed_at: str


def read_proof(path: str) -> re.Match[str]:
    with open(path, "rb") as file:
        data = file.read(BYTES_MAX)
    if b"c2sp" not in data[:64].replace(b"\0", b""):  # UTF-16 adds zero bytes
        raise ValueError(f"{path}: not a proof; to check an export, name its unpacked directory")
    require_original_encoding(data, path)
    proof = re.fullmatch(PROOF, data.decode(errors="replace"))
    if not proof or not is_canonical(proof["leaf"]):
        raise ValueError(f"{path}: not a complete proof in the format c2sp.org/tlog-proof@v1")
    return proof


def check_proof(path: str, key: str, *witnesses: str) -> ProvenEntry:
    """Verify that the notary and the witnesses have signed a tree with the proof's entry."""
    proof = read_proof(path)
    origin, tree_size, root = proof["checkpoint"].split()
    seconds = signing_time(proof["checkpoint"], proof["signatures"], key, path)
    key_line = key.rsplit(maxsplit=1)[-1]  # The label "verifier key:" may have been copied too.
    if seconds is None or not key_line.startswith(f"{origin}+"):
        raise MismatchError(f"{path}: not signed with this key; it names the notary {origin}")

    leaf = b64decode(proof["leaf"])
    position = int(proof["position"])
    siblings = [b64decode(line) for line in proof["siblings"].split()]
    frontier = proven_frontier(leaf, position, siblings, int(tree_size), b64decode(root))
    if frontier is None:
        raise MismatchError(f"{path}: the entry is not the one that was signed")
    require_readable(parse_entry(leaf, path), path)

    for witness in witnesses:
        if signing_time(proof["checkpoint"], proof["signatures"], witness, path) is None:
            raise ValueError(f"{path}: has no signature by the witness {witness.split('+')[0]}")
    signed_at = strftime("%Y-%m-%d %H:%M:%S UTC", gmtime(seconds))
    return ProvenEntry(leaf.decode(), position, frontier, int(tree_size), signed_at)


def has_object(values: Iterable[object]) -> bool:
    for value in values:
        if isinstance(value, dict) or (isinstance(value, list) and has_object(value)):
            return True
    return False


def unique_fields(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs) or has_object(fields.values()):
        raise MismatchError("an entry has a duplicate key or a nested object")
    return fields


ENTRY_DECODER = json.JSONDecoder(object_pairs_hook=unique_fields)


def parse_entry(leaf: bytes, where: str) -> dict[str, object]:
    """Return an entry's fields. Refuse duplicate keys, which JSON parsers resolve differently."""
    try:
        entry: dict[str, object] = ENTRY_DECODER.decode(leaf.decode())
    except MismatchError as error:
        raise MismatchError(f"{where}: {error}") from None
    return entry


def require_readable(entry: dict[str, object], where: str) -> None:
    text = "".join(str(entry.get(name, "")) for name in ("id", *TEXT_FIELDS))
    if "id" not in entry or LONE_SURROGATE.search(text):
        raise ValueError(f"{where}: the entry has no id, or has text that is not Unicode")


# --- entries.csv, which must follow from the signed entries -------------------------------------

CSV_HEADER = "\ufeffid,time,by,topic,message,fingerprint\r\n".encode()
SIGN = "[=+@\uff1d\uff0b\uff20\uff0d-]"
NUMBER = r"-?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?"
FORMULA_AT_START = re.compile(rf"(?!{NUMBER}\Z)[\s\ufeff]*{SIGN}")
# A spreadsheet that splits at semicolons or tabs ignores our quotes, so a cell can also start after
# a separator within the text. LibreOffice then runs "=". Excel also runs the other signs, but not
# in numbers, or in words that end at a quote. The match ends at the sign, so JSON stays valid.
NO_FORMULA = rf'{NUMBER}(?:, ?{NUMBER})*[,\]}} ]*(?:[;\r\n]|\Z)|[+@-][\w .,:/@+-]*[\w.]"'
FORMULA_INSIDE = re.compile(rf'[;\t\r\n](?: +(?==)|"*(?={SIGN})(?!{NO_FORMULA}))')
# By version, the separator before a formula. csv_row prepends a \n.
EARLIER_FORMULAS = {
    1: re.compile(r"^\n(?=[=+@\t\r-])"),
    2: re.compile(r'[;\t-\r\x1c-\x1e\x85\u2028\u2029](?=[\0 "]*[=+@-]|(?<=^\n)[\t\r])'),
}
# Matches terminal codes and direction overrides, which could hide or reorder the text beside them.
CONTROL = re.compile(r"[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
CSV_VERSION = 3  # 1 has no csv-version.txt.


def read_csv_version(path: str) -> int:
    if not os.path.exists(path):
        return 1
    with open(path, "rb") as file:
        version = file.read(16).strip()
    if version not in (b"2", b"3"):
        raise ValueError(f"{path}: the version is unknown; use a newer verify.py")
    return int(version)


def spreadsheet_text(text: str) -> str:
    """Escape control characters, and put an apostrophe before what could run as a formula.

    `replog get -o csv` uses this function too, and the console's csv.js has the same rules.
    """
    is_printable = text.isprintable()  # This test is much faster than the patterns.
    if not is_printable:
        text = CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
    if FORMULA_AT_START.match(text):
        text = f"'{text}"
    if ";" in text or not is_printable:
        text = FORMULA_INSIDE.sub(r"\g<0>'", text)
    return text


def csv_row(leaf: bytes, version: int = CSV_VERSION, where: str = "the log") -> bytes:
    entry = parse_entry(leaf, where)
    cells = []
    for name in TEXT_FIELDS:
        text = str(entry.get(name, ""))
        if version in EARLIER_FORMULAS:
            text = EARLIER_FORMULAS[version].sub(r"\g<0>'", f"\n{text}")[1:]
        else:
            text = spreadsheet_text(text)
        cells.append('"' + text.replace('"', '""') + '"')
    return f"{entry['id']},{','.join(cells)},{leaf_hash(leaf).hex()}\r\n".encode()


class CsvComparison:
    """Compares the CSV with the entries, up to the first row that differs.

    Only `finish` reports that row, because the entries themselves may turn out to be forged.
    """

    def __init__(self, file: BinaryIO, version: int) -> None:
        self.file = file
        self.version = version
        self.expected = CSV_HEADER
        self.found = file.read(len(CSV_HEADER))

    def compare_next(self, leaf: bytes, where: str) -> None:
        if self.found != self.expected:
            return
        try:
            self.expected = csv_row(leaf, self.version, where)
        except (ValueError, TypeError, RecursionError):
            raise MismatchError(f"{where}: not a valid entry in JSON") from None
        self.found = self.file.read(len(self.expected))

    def differing_id(self) -> str | None:
        """Return the id of the first entry whose row differs, if there is one."""
        if self.expected in (self.found, CSV_HEADER):
            return None
        return self.expected.split(b",")[0].decode()

    def finish(self) -> None:
        """Raise MismatchError if the file was edited, and ValueError if it was reformatted."""
        rest = self.file.read(len(self.expected) + 1024)
        if self.found != self.expected:
            location = f"at entry {self.differing_id()}"
            is_edited = is_edited_row(self.expected, self.found + rest)
        elif rest:
            location = "at its end"
            is_edited = is_edited_row(b"", rest)
        else:
            return
        if is_edited:
            raise MismatchError(f"{self.file.name}: differs from the signed entries {location}")
        cause = "its format was changed, as when a spreadsheet saves it; use the original"
        raise ValueError(f"{self.file.name}: {cause} (entries.jsonl matches the signature)")


def is_edited_row(expected: bytes, found: bytes) -> bool:
    """Return whether `found` still has the original format, but starts with other text."""
    if expected == CSV_HEADER or not re.match(rb'[0-9]+,"|$', found):
        return False
    formatting = b"\0\r\n'\""
    text = found.translate(None, formatting)
    if not expected:  # The file should end here.
        return bool(text)
    return not text.startswith(expected.translate(None, formatting))


# --- an export ----------------------------------------------------------------------------------

OMITTED_LINE = re.compile(rb'\{"hidden": ?([1-9][0-9]{0,18}), ?"hash": ?"([0-9a-f]{64})"\}')


def require_entry(leaf: bytes, entry_id: int, where: str) -> None:
    is_utf8 = leaf.decode(errors="ignore").encode() == leaf
    if not is_utf8 or not leaf.endswith(b"}"):
        raise ValueError(f"{where}: not a complete line of JSON in UTF-8; use the original")
    if not leaf.startswith(b'{"id":%d,' % entry_id):
        raise MismatchError(f"{where}: expected entry {entry_id}")


def require_whole_subtree(count: int, position: int, where: str) -> None:
    is_power_of_two = count & (count - 1) == 0
    if not is_power_of_two or position % count:
        raise MismatchError(f"{where}: {count} entries cannot be omitted at this position")


def check_lines(lines: BinaryIO, first: ProvenEntry, last: ProvenEntry, csv: CsvComparison) -> int:
    """Verify that the lines lead from `first` to `last`. Return how many entries they omit."""
    position = first.position
    frontier = first.frontier
    omitted_count = 0
    for number, line in enumerate(iter(lambda: lines.readline(BYTES_MAX), b""), 1):
        require_original_encoding(line, lines.name)
        where = f"{lines.name}, line {number}"
        leaf = line.rstrip(b"\n")
        if omitted := OMITTED_LINE.fullmatch(leaf):  # A subtree's hash replaces its entries.
            count = int(omitted[1])
            require_whole_subtree(count, position, where)
            frontier = add_subtree(frontier, position // count, bytes.fromhex(omitted[2].decode()))
            position += count
            omitted_count += count
        else:
            require_entry(leaf, position + 1, where)
            csv.compare_next(leaf, where)
            frontier = add_subtree(frontier, position, leaf_hash(leaf))
            position += 1

    signed_frontier = add_subtree(last.frontier, last.position, leaf_hash(last.text.encode()))
    if position != last.position + 1 or frontier != signed_frontier:
        hint = f"; see entry {csv.differing_id()}" if csv.differing_id() else ""
        raise MismatchError(f"{lines.name}: the entries are not the ones that were signed{hint}")
    return omitted_count


def check_export(path: str, key: str, *witnesses: str) -> str:
    """Verify all files of an export, and return its summary."""
    first = check_proof(f"{path}/first.tlog-proof", key, *witnesses)
    last = check_proof(f"{path}/last.tlog-proof", key, *witnesses)
    if first.position > last.position:
        raise MismatchError(f"{path}: the first entry comes after the last one")
    version = read_csv_version(f"{path}/csv-version.txt")
    with open(f"{path}/entries.jsonl", "rb") as lines, open(f"{path}/entries.csv", "rb") as table:
        csv = CsvComparison(table, version)
        omitted_count = check_lines(lines, first, last, csv)
        csv.finish()
    return describe_export(first, last, omitted_count)


def describe_export(first: ProvenEntry, last: ProvenEntry, omitted_count: int) -> str:
    """Say what is proved and what is not. The README cannot do so, because it is not signed."""
    if omitted_count:
        completeness = (
            "NOT PROVED: that the export is complete. An entry that is hidden behind a hash could\n"
            "be anything, including one of the customer, topic or period that you asked for."
        )
    else:
        completeness = "The export is complete between its first and its last entry."
    return (
        f"entries {first.position + 1} to {last.position + 1}, of which {omitted_count} appear "
        f"only as hashes, signed {last.signed_at}\n"
        f"At that time the log ended with entry {last.tree_size}, as far as the notary knew.\n"
        f"{completeness}\n"
        "Nothing before the first entry or after the last entry is covered.\n"
        "An event of your period can lie outside them, for example if it was imported later.\n"
        f"First entry, stored at {storage_time(first)}:\n{first.text}\n"
        f"Last entry, stored at {storage_time(last)}:\n{last.text}"
    )


def storage_time(entry: ProvenEntry) -> str:
    return str(json.loads(entry.text).get("time", "an unknown time"))


def main(key: str, path: str, *witnesses: str) -> tuple[int, str]:
    """Verify an export or a proof. Return the exit status and the verdict."""
    try:
        if os.path.isdir(path):
            return 0, f"OK: {check_export(path, key, *witnesses)}"
        entry = check_proof(path, key, *witnesses)
    except MismatchError as error:
        return 7, f"WRONG: {error}"
    except (ValueError, OSError) as error:
        return 1, f"NOT CHECKED: {error}"
    return 0, f"OK: signed {entry.signed_at}\n{entry.text}"


if __name__ == "__main__":
    status, report = main(*sys.argv[1:]) if len(sys.argv) > 2 else (1, __doc__)
    # An entry must not be able to send control characters to the terminal.
    report = "".join(c if c.isprintable() or c == "\n" else ascii(c)[1:-1] for c in report)
    (sys.stderr if status else sys.stdout).buffer.write(f"{report}\n".encode())
    sys.exit(status)
