"""Row 15: decoders accept or reject any input consistently and in bounded memory."""

from __future__ import annotations

import gc
import tracemalloc
from base64 import b64decode
from collections.abc import Sequence
from pathlib import Path
from random import Random

from reliability.fuzzing.mutation import mutated
from reliability.fuzzing.request_targets import ASKED
from reliability.fuzzing.storage_targets import STORED
from reliability.fuzzing.target import Target
from reliability.harness import Counts, Harness, Violation

TARGETS: tuple[Target, ...] = (*STORED, *ASKED)
CORPUS = Path(__file__).parents[1] / "corpus"

RUNS = 10_000
"""Inputs that a case tries."""

MEASURED_EVERY = 200
"""The memory that decoding takes is measured for one input of so many, and for all large ones."""

LARGE = 8
"""An input is large where it is so many times as long as the longest of the good ones."""

FREE_BYTES = 512 * 1024
"""What decoding may take whatever the input is."""


def kept(target: Target) -> tuple[bytes, ...]:
    """Return the saved corpus, which has one base64 input per line."""
    path = CORPUS / f"{target.name}.b64"
    if not path.exists():
        return ()
    return tuple(map(b64decode, path.read_bytes().splitlines()))


def try_one(target: Target, data: bytes, *, measured: bool) -> bool:
    """Return whether `data` was valid. Raise Violation unless it was cleanly rejected."""
    try:
        if measured:
            return _measured(target, data)
        return target.decode(data)
    except Exception as error:
        raise Violation(
            f"{target.name}: {type(error).__name__}: {error}; add this input, in base64, as a "
            "line of "
            f"{CORPUS.name}/{target.name}.b64: {data!r}"
        ) from error


def _measured(target: Target, data: bytes) -> bool:
    tracemalloc.start()
    try:
        is_good = target.decode(data)
        taken = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    limit = FREE_BYTES + target.growth * len(data)
    if taken > limit:
        raise Violation(
            f"decoding {len(data)} bytes used {taken} bytes of memory, but the limit is {limit}"
        )
    return is_good


def _run(target: Target, case: int) -> Counts:
    random = Random(f"{target.name} {case}")
    corpus: Sequence[bytes] = (*target.seeds, *kept(target))
    good = sum(try_one(target, data, measured=True) for data in corpus)
    if good == 0:
        raise Violation(f"{target.name}: the decoder rejected every input of its corpus")
    usual = LARGE * max(map(len, corpus))
    measured = large = 0
    for number in range(RUNS):
        data = mutated(random, corpus, target.tokens, target.bytes_max)
        is_large = len(data) > usual
        is_measured = is_large or number % MEASURED_EVERY == 0
        good += try_one(target, data, measured=is_measured)
        measured += is_measured
        large += is_large
    gc.collect()
    return {"good": good, "measured": measured, "large": large, "replayed": len(corpus)}


def _harness(target: Target) -> Harness:
    return Harness(
        name=f"decode-{target.name}",
        row=15,
        promise=f"decodes any input safely: {target.what}",
        how=(
            "the corpus and its mutations may raise only documented errors, must use bounded "
            "memory, "
            "and must agree with other parsers and with re-encoding"
        ),
        unit="runs",
        cases=1_000,
        run=lambda case, _: _run(target, case),
        sample=(),  # reliability/tests/test_decoders.py runs a part of each
        per_case=RUNS,
        is_parallel=True,
    )


HARNESSES = tuple(map(_harness, TARGETS))
