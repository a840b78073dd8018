"""The decoder harness detects the faults that it targets, and its corpus is intact."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from reliability.fuzzing import grow
from reliability.fuzzing.mutation import mutated
from reliability.fuzzing.rehashing import rehash
from reliability.fuzzing.storage_targets import SEGMENT, UNUSUAL, WITH_REQUIRED_FEATURE
from reliability.fuzzing.target import Target
from reliability.harness import Harness, Violation
from reliability.harnesses import decoders
from reliability.harnesses.decoders import CORPUS, TARGETS, check_input


def test_an_undocumented_error_is_a_finding() -> None:
    def divide(data: bytes) -> bool:
        return bool(1 / len(data))

    planted = Target("planted", "lengths", divide, (b"x",), ())
    assert check_input(planted, b"x", measured=False)
    with pytest.raises(Violation, match="ZeroDivisionError"):
        check_input(planted, b"", measured=False)


def test_memory_far_beyond_the_input_is_a_finding() -> None:
    def swell(data: bytes) -> bool:
        return bool(data * 1_000)

    planted = Target("planted", "much", swell, (b"x",), ())
    assert check_input(planted, b"x" * 5_000, measured=False)
    with pytest.raises(Violation, match="but the limit is"):
        check_input(planted, b"x" * 5_000, measured=True)


@pytest.mark.parametrize("segment", [SEGMENT, UNUSUAL, WITH_REQUIRED_FEATURE])
def test_rehashing_corrects_wrong_hashes_and_keeps_correct_ones(segment: bytes) -> None:
    assert rehash(segment) == segment
    changed = segment.replace(b"1,", b"2,", 1)
    assert rehash(changed) != changed
    assert rehash(rehash(changed)) == rehash(changed)


@pytest.mark.parametrize("one", TARGETS, ids=lambda one: one.name)
def test_inputs_are_drawn_from_the_seed_alone_and_within_the_limit(one: Target) -> None:
    drawn = [
        [mutated(Random(seed), one.seeds, one.tokens, one.bytes_max) for seed in range(200)]
        for _ in range(2)
    ]
    assert drawn[0] == drawn[1]
    assert max(map(len, drawn[0])) <= one.bytes_max
    assert len(set(drawn[0])) > 100


def test_corpus_keeps_short_new_inputs_and_all_failing_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (decoders, grow):
        monkeypatch.setattr(module, "CORPUS", tmp_path / "corpus")
    one = Target("one", "anything", bool, (b"seed",), ())
    long = b"x" * 2_000
    grow.save_corpus(one, {b"seed", b"bb", b"", b"a\n", long}, [long + b"!"])
    assert decoders.load_corpus(one) == (b"", b"a\n", b"bb", long + b"!")


@pytest.mark.parametrize("harness", decoders.HARNESSES, ids=lambda harness: harness.name)
def test_corpus_inputs_and_their_mutations_are_accepted_or_rejected_cleanly(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decoders, "RUNS", 100)
    assert harness.run(0, tmp_path)["good"]


def test_each_corpus_belongs_to_a_decoder_and_is_small() -> None:
    for path in CORPUS.glob("*.b64"):
        assert path.stem in {one.name for one in TARGETS}
        assert path.stat().st_size < 64 * 1024, f"{path.name}: minimise it"


@pytest.mark.parametrize(
    ("name", "data"), [("queries", b"%" * 65536), ("request-headers", b'\x00"' + b"o" * 65534)]
)
def test_oversized_queries_and_headers_are_rejected_within_the_memory_limit(
    name: str, data: bytes
) -> None:
    [target] = [target for target in TARGETS if target.name == name]
    assert not check_input(target, data, measured=True)
