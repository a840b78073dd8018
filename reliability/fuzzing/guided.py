"""Runs one decoder under libFuzzer, which keeps the inputs that reach new code.

This is a separate program because libFuzzer exits its process. `grow` runs it as `python -m
reliability.fuzzing.guided TARGET [LIBFUZZER OPTION ...] DIRECTORY`. It needs the packages in
requirements/fuzzing.txt.
"""

from __future__ import annotations

import sys
from random import Random

import atheris  # type: ignore[import-not-found, import-untyped, unused-ignore]

with atheris.instrument_imports(include=["replog"]):
    from reliability.harnesses.decoders import TARGETS, check_input

from reliability.fuzzing.mutation import mutated


def main() -> None:
    program, name, *options = sys.argv
    [target] = (each for each in TARGETS if each.name == name)

    def decode(data: bytes) -> None:
        check_input(target, data, measured=False)

    def mutate(data: bytes, size: int, seed: int) -> bytes:
        corpus = (data, *target.seeds)
        return mutated(Random(seed), corpus, target.tokens, min(size, target.bytes_max))

    atheris.Setup([program, *options], decode, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
