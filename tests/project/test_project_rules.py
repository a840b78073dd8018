"""Project rules that no linter checks: pure modules, imports and wall clocks."""

import ast
import re
from functools import cache

from tests.project.source import (
    ROOT,
    dotted_name,
    imports_of,
    is_pure,
    modules,
    name_of,
    source_modules,
    tree_of,
    walk,
)

PURE_MAY_IMPORT = {
    "__future__", "abc", "array", "binascii", "bisect", "collections", "collections.abc",
    "contextlib", "dataclasses", "datetime", "decimal", "html", "posixpath", "textwrap",
    "enum", "functools", "hashlib", "heapq", "itertools", "json", "math", "msgspec", "operator",
    "re", "string", "struct", "types", "typing", "unicodedata", "urllib.parse",
}  # fmt: skip
"""Modules without clocks, randomness, I/O, threads or logging. TYPE_CHECKING imports are exempt."""

CLOCK = re.compile(r"\.(?:now|utcnow|today)\(")
"""Pure modules may use `datetime` to format times, but not to read the clock."""


def test_pure_modules_import_only_pure_modules():
    pure = [path for path in source_modules() if is_pure(path)]
    impure = {
        (dotted_name(path), module)
        for path in pure
        for module in set(imports_of(path)) - PURE_MAY_IMPORT - _pure_modules()
    }
    uuid_for_its_type_only = ("replog.client.arguments.values", "uuid")
    constant_table_of_zones = ("replog.query.zones", "zoneinfo")
    buffer_in_memory = ("replog.storage.reading.small_batches", "io")
    assert impure == {uuid_for_its_type_only, constant_table_of_zones, buffer_in_memory}
    assert [name_of(path) for path in pure if CLOCK.search(path.read_text())] == []


@cache
def _pure_modules():
    return frozenset(dotted_name(path) for path in source_modules() if is_pure(path))


def test_tests_do_not_import_the_harnesses_or_the_benchmarks():
    """Both import `tests.support` and the simulator, so the reverse would be a cycle."""
    found = {
        (name_of(path), module)
        for path in modules()
        if path.is_relative_to(ROOT / "tests")
        and re.search("reliability|benchmarks", path.read_text())
        for module in imports_of(path)
        if module.partition(".")[0] in {"reliability", "benchmarks"}
    }
    assert found == set()


WALL_CLOCKS = {
    "time": {"time", "time_ns", "localtime", "gmtime", "ctime", "asctime", "strftime"},
    "datetime": {"now", "utcnow", "today"},
    "date": {"today"},
    "utils": {"formatdate", "localtime"},  # of email
    "uuid": {"uuid1"},
}
"""Wall-clock functions, by the module or class that has them."""
TIMESTAMP_NAMES = {"st_mtime", "st_ctime", "st_atime", "st_mtime_ns", "getmtime", "getctime"}
TIMESTAMP_NAMES.add("CLOCK_REALTIME")
CLOCK_NAMES = TIMESTAMP_NAMES.union(*WALL_CLOCKS.values())

REPLICATION_PACKAGES = ("replog.core", "replog.node", "replog.storage", "replog.transport")
"""Ordering and timeouts are decided here, so a jump of the wall clock must not affect them."""

MAY_READ_WALL_CLOCK = {
    "replog.node.disk.disk_worker": "the `time` in a batch's trailer, which never decreases "
    "even if the clock does, and which replication does not depend on",
    "replog.node.pending_requests": "converts ticks to the times shown in receipts",
    "replog.node.retention": "the age of entries for `keep_age`; nothing is deleted while "
    "the clock is suspect",
    "replog.node.startup.markers": "the age of a marker file, which a wrong clock can only make "
    "the node ignore, or apply as its operator asked",
    "replog.node.monitoring.timeline": "the displayed times of events and statistics",
}


def wall_clock_reads(path):
    """Return a description of each expression in a module that reads the wall clock."""
    found = []
    for node in walk(tree_of(path)):
        if isinstance(node, ast.Attribute) and node.attr in CLOCK_NAMES:
            owner = ast.unparse(node.value).rpartition(".")[2]
            if node.attr in TIMESTAMP_NAMES or node.attr in WALL_CLOCKS.get(owner, ()):
                found.append(f"line {node.lineno}: {ast.unparse(node)}")
        elif isinstance(node, ast.ImportFrom) and node.module == "time":
            names = {alias.name for alias in node.names} & WALL_CLOCKS["time"]
            found += [f"line {node.lineno}: from time import {name}" for name in sorted(names)]
    return found


def test_replication_reads_the_wall_clock_only_in_allowlisted_modules():
    mention = re.compile(rf"\.(?:{'|'.join(CLOCK_NAMES)})\b|from time import")
    paths = [
        path
        for path in source_modules()
        if dotted_name(path).startswith(REPLICATION_PACKAGES) and mention.search(path.read_text())
    ]
    found = {dotted_name(path): reads for path in paths if (reads := wall_clock_reads(path))}
    violations = {name: reads for name, reads in found.items() if name not in MAY_READ_WALL_CLOCK}
    assert violations == {}, "use the loop's or the monotonic clock, or ticks (R11)"
    assert MAY_READ_WALL_CLOCK.keys() <= found.keys(), (
        "remove the unused entries from the allowlist"
    )


def test_check_detects_wall_clock_reads(tmp_path):
    module = tmp_path / "module.py"
    module.write_text(
        "import time, datetime, os\n"
        "from time import time_ns\n"
        "deadline = time.time() + 5\n"
        "now = datetime.datetime.now(datetime.UTC)\n"
        "age = now - os.stat('x').st_mtime\n"
        "fine = time.monotonic() + os.times().elapsed\n"
    )
    assert [read.partition(":")[0] for read in sorted(wall_clock_reads(module))] == [
        "line 2", "line 3", "line 4", "line 5",
    ]  # fmt: skip
