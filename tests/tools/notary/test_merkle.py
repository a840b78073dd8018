"""The notary's Merkle tree: hashes, proofs and tiles, checked with Go's library."""

from base64 import b64encode
from hashlib import sha256
from random import Random

import pytest

from replog.tools.notary.directory import NotaryDirectory
from replog.tools.notary.errors import DamagedTileError
from replog.tools.notary.merkle import Tree, TreeBuilder, leaf_hash, node_hash, tile_path
from replog.tools.notary.proofs import open_notary
from replog.tools.notary.signing import Signer
from tests.support.tools import needs

EDGES = [1, 2, 3, 5, 255, 256, 257, 511, 512, 513, 4097, 65_535, 65_536, 65_537, 100_000]


def entry(number):
    return b'{"id":%d,"message":"m","time":"2026-12-22T08:01:48.441Z"}' % number


def grow_tree(directory, tree, leaves):
    builder = TreeBuilder(tree)
    builder.extend(leaves)
    for name, data in {**builder.full_tiles, **builder.partial_tiles()}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return Tree(NotaryDirectory(str(directory)).read, builder.size, builder.root)


def naive_root(leaves):
    """RFC 6962, section 2.1."""
    if len(leaves) == 1:
        return leaves[0]
    half = 1
    while 2 * half < len(leaves):
        half *= 2
    return node_hash(naive_root(leaves[:half]), naive_root(leaves[half:]))


def test_root_matches_the_reference_for_any_growth_pattern(tmp_path):
    leaves = [sha256(b"%d" % number).digest() for number in range(1, 700)]
    random, size, tree = Random(7), 0, None
    while size < len(leaves):
        more = random.randint(1, 120)
        tree = grow_tree(tmp_path, tree, leaves[size : size + more])
        size = tree.size
        assert tree.hash(0, size) == naive_root(leaves[:size])
    for old in (1, 2, 255, 256, 257, 512, size - 1):
        assert tree.hash(0, old) == naive_root(leaves[:old])


def test_tile_paths_follow_the_standard_layout():
    assert tile_path(0, 0) == "tile/0/000"
    assert tile_path(1, 1_234_067) == "tile/1/x001/x234/067"
    assert tile_path(0, 1000, 7) == "tile/0/x001/000.p/7"


@pytest.mark.parametrize("name", ["tile/0/000", "tile/0/001.p/44", "tile/1/000.p/1"])
@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[::-1]])
def test_damaged_tile_is_named_before_it_is_used(tmp_path, name, damage):
    root = grow_tree(tmp_path, None, [leaf_hash(entry(n)) for n in range(1, 301)]).hash(0, 300)
    (tmp_path / name).write_bytes(damage((tmp_path / name).read_bytes()))
    with pytest.raises(DamagedTileError, match=name):
        Tree(NotaryDirectory(str(tmp_path)).read, 300, root).leaf(0)


@pytest.mark.slow
@needs("go")
def test_go_accepts_inclusion_and_consistency_proofs_for_all_tree_sizes(go, tmp_path):
    signer = Signer.generate("example.org/log")
    directory, paths = tmp_path / "notary", []

    def write_file(name, text):
        paths.append(tmp_path / name)
        paths[-1].write_text(text)

    before, tree = 0, None
    for size in EDGES:
        leaves = [leaf_hash(entry(number)) for number in range(before + 1, size + 1)]
        tree = grow_tree(directory, tree, leaves)
        checkpoint = signer.sign(size, tree.hash(0, size), 1_766_000_000)
        (directory / "checkpoint").write_text(checkpoint.note)
        for number in {1, before + 1, (size + 1) // 2, size}:
            write_file(
                f"{size}-{number}.tlog-proof",
                open_notary(str(directory)).prove(number, entry(number)),
            )
        for old in {before, 1, size // 2} - {0}:
            hashes = [tree.hash(0, old), *tree.consistency_proof(old)]
            root, *proof = [b64encode(item).decode() for item in hashes]
            lines = "\n".join([root, f"old {old}", *proof])
            write_file(f"{old}-{size}.growth", f"{lines}\n\n{checkpoint.note}")
        before = size
    go.accepts(signer.verifier.key, paths)
