"""The tree of a notary: its hashes, proofs and files, judged by Go's own library."""

from base64 import b64encode
from hashlib import sha256
from random import Random

import pytest

from replog.notary.merkle import GrowingTree, MissingTileError, Tree, read_file, tile_path
from replog.notary.proofs import prove
from replog.notary.signing import Signer
from replog.notary.verify import leaf_hash, node_hash
from tests.support.tools import needs

EDGES = [1, 2, 3, 5, 255, 256, 257, 511, 512, 513, 4097, 65_535, 65_536, 65_537, 100_000]


def entry(number):
    return b'{"id":%d,"message":"m","time":"2026-12-22T08:01:48.441Z"}' % number


def grown(folder, size, leaves):
    tree = GrowingTree(str(folder), size)
    tree.extend(leaves)
    tree.flush()
    return tree


def naive_root(leaves):
    """RFC 6962, section 2.1."""
    if len(leaves) == 1:
        return leaves[0]
    half = 1
    while 2 * half < len(leaves):
        half *= 2
    return node_hash(naive_root(leaves[:half]), naive_root(leaves[half:]))


def test_the_root_is_that_of_the_standard_however_the_tree_grew(tmp_path):
    leaves = [sha256(b"%d" % number).digest() for number in range(1, 700)]
    random, size = Random(7), 0
    while size < len(leaves):
        more = random.randint(1, 120)
        tree = grown(tmp_path, size, leaves[size : size + more])
        size = tree.size
        assert tree.root() == naive_root(leaves[:size])
        tree.drop_parts()
    for old in (1, 2, 255, 256, 257, 512, size - 1):
        assert tree.hash(0, old) == naive_root(leaves[:old])


def test_tiles_are_where_the_standard_has_them():
    assert tile_path(0, 0) == "tile/0/000"
    assert tile_path(1, 1_234_067) == "tile/1/x001/x234/067"
    assert tile_path(0, 1000, 7) == "tile/0/x001/000.p/7"


def test_a_tile_that_is_not_whole_is_missing(tmp_path):
    leaves = [leaf_hash(entry(number)) for number in range(1, 301)]
    grown(tmp_path, 0, leaves)
    part = tmp_path / tile_path(0, 1, 44)
    part.write_bytes(part.read_bytes()[:-1])
    with pytest.raises(MissingTileError):
        GrowingTree(str(tmp_path), 300)


@needs("go")
def test_go_accepts_proofs_and_growth_of_trees_of_all_sizes(go, tmp_path):
    signer, _ = Signer.new("example.org/log")
    folder, made = tmp_path / "notary", []

    def read(path):
        return read_file(str(folder), path)

    def written(name, text):
        made.append(tmp_path / name)
        made[-1].write_text(text)

    before = 0
    for size in EDGES:
        leaves = [leaf_hash(entry(number)) for number in range(before + 1, size + 1)]
        tree = grown(folder, before, leaves)
        checkpoint = signer.sign(size, tree.root(), 1_766_000_000)
        (folder / "checkpoint").write_text(checkpoint.note)
        for number in {1, before + 1, (size + 1) // 2, size}:
            written(f"{size}-{number}.tlog-proof", prove(read, entry(number)))
        for old in {before, 1, size // 2} - {0}:
            hashes = [tree.hash(0, old), *Tree(read, size).consistency(old)]
            root, *proof = [b64encode(one).decode() for one in hashes]
            lines = "\n".join([root, f"old {old}", *proof])
            written(f"{old}-{size}.growth", f"{lines}\n\n{checkpoint.note}")
        before = size
    go.accepts(signer.verifier_key, made)
