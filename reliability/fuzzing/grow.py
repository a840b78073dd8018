"""Extend each decoder's corpus with inputs that reach new code (`make fuzz`).

The program prints one line per decoder with the inputs tried and kept. An input that breaks a
decoder is printed and added to the corpus, whose replay then fails until the decoder is fixed.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path

from reliability.fuzzing.target import Target
from reliability.harnesses.decoders import CORPUS, TARGETS, load_corpus

KEPT_BYTES_MAX = 1_024
"""The largest input that is saved. Short inputs cover nearly as much and are readable."""

_DONE = re.compile(r"^#(\d+)\s+DONE\s+cov: (\d+)", re.MULTILINE)


@dataclass(frozen=True)
class FuzzResult:
    """The result for one decoder: inputs tried, edges reached and the first failing input."""

    tried: int
    edges: int
    failing_input: bytes | None
    output: str


def grow(target: Target, seconds: int, directory: Path) -> FuzzResult:
    """Fuzz for the given time, and add inputs that reach new code to the corpus."""
    corpus = directory / "found"
    corpus.mkdir()
    for number, data in enumerate((*target.seeds, *load_corpus(target))):
        (corpus / f"{number}").write_bytes(data)
    command = [sys.executable, "-m", "reliability.fuzzing.guided", target.name, "-use_counters=0"]
    command += [f"-max_total_time={seconds}", f"-artifact_prefix={directory}/"]
    done = subprocess.run(
        [*command, f"-max_len={target.bytes_max}", str(corpus)],
        check=False, capture_output=True, text=True, errors="replace",
    )  # fmt: skip
    failing = [path.read_bytes() for path in directory.glob("crash-*")]
    counts = _DONE.search(done.stderr)
    if counts is None and not failing:
        raise RuntimeError(f"{target.name}: the fuzzer exited unexpectedly:\n{done.stderr[-2000:]}")
    save_corpus(target, {path.read_bytes() for path in corpus.iterdir()}, failing)
    tried, edges = (int(counts[1]), int(counts[2])) if counts else (0, 0)
    return FuzzResult(tried, edges, failing[0] if failing else None, done.stdout[-2000:])


def save_corpus(target: Target, reached: set[bytes], failing: list[bytes]) -> None:
    """Replace the corpus with the short inputs of `reached` and all of `failing`."""
    small = {data for data in reached - set(target.seeds) if len(data) <= KEPT_BYTES_MAX}
    ordered = sorted({*small, *failing}, key=lambda data: (len(data), data))
    CORPUS.mkdir(exist_ok=True)
    (CORPUS / f"{target.name}.b64").write_bytes(b"".join(b64encode(one) + b"\n" for one in ordered))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m reliability.fuzzing.grow", description=__doc__)
    parser.add_argument(
        "targets", nargs="*", metavar="DECODER", help="the decoders to fuzz (default: all)"
    )
    parser.add_argument("--seconds", type=int, default=60, help="seconds per decoder (default: 60)")
    arguments = parser.parse_args()
    if unknown := set(arguments.targets) - {target.name for target in TARGETS}:
        parser.error(f"unknown decoder {min(unknown)}")
    has_failed = False
    for target in TARGETS:
        if arguments.targets and target.name not in arguments.targets:
            continue
        with tempfile.TemporaryDirectory() as directory:
            result = grow(target, arguments.seconds, Path(directory))
        summary = f"{result.tried:,} inputs, {result.edges} edges, {len(load_corpus(target))} kept"
        print(f"{target.name:18} {summary}", flush=True)
        if result.failing_input is not None:
            has_failed = True
            print(f"  fails on {result.failing_input[:200]!r}\n{result.output}", flush=True)
    return 1 if has_failed else 0


if __name__ == "__main__":
    sys.exit(main())
