"""What to mutate in a package, which tests to run, and which survivors are accepted."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from reliability.mutation.mutants import Mutant, function_names, mutants_of

PACKAGES = sorted(path.stem for path in Path(__file__).parent.glob("*.toml"))
"""The packages of `replog` that have a plan."""


class Scope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The functions of a module to mutate, as shell patterns for their names without the class."""

    only: tuple[str, ...] = ("*",)
    without: tuple[str, ...] = ()

    def includes(self, mutant: Mutant) -> bool:
        def matches(patterns: tuple[str, ...]) -> bool:
            return any(fnmatchcase(mutant.function.name, pattern) for pattern in patterns)

        return matches(self.only) and not matches(self.without)


class Survivors(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Mutants that need no test, for the same reason."""

    reason: str
    mutants: tuple[str, ...]


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of a package's file, such as `core.toml`.

    Attributes:
        equivalent: Mutants that behave like the original in every reachable state.
        harmless: Mutants that change only a message, the timing or the amount of work.
    """

    tests: tuple[str, ...]
    modules: dict[str, Scope]
    equivalent: tuple[Survivors, ...] = ()
    harmless: tuple[Survivors, ...] = ()

    @classmethod
    def of_package(cls, package: str) -> Plan:
        path = Path(__file__).with_name(f"{package}.toml")
        return msgspec.toml.decode(path.read_bytes(), type=cls)

    def mutants(self) -> Iterator[Mutant]:
        for module, scope in self.modules.items():
            yield from filter(scope.includes, mutants_of(module))

    def unmatched_patterns(self) -> Iterator[str]:
        """Yield each pattern that matches no function, as after a rename, with its module."""
        for module, scope in self.modules.items():
            names = function_names(module)
            for pattern in (*scope.only, *scope.without):
                if not any(fnmatchcase(name, pattern) for name in names):
                    yield f"{pattern} in {module}"

    def accepted(self) -> dict[str, str]:
        """Return "equivalent" or "harmless" for the name of each accepted survivor."""
        kinds = {"equivalent": self.equivalent, "harmless": self.harmless}
        return {name: kind for kind in kinds for group in kinds[kind] for name in group.mutants}
