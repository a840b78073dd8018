"""Writes the generated references that are committed, so that they can be read without the site.

`make references` runs this module, and a test checks that the pages are current.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from typer.testing import CliRunner

import replog.client
from replog.cli.main import COMMANDS, load_app
from replog.testing import LocalCluster

DIRECTORY = Path(__file__).parent / "reference"

NOTICE = "<!-- `make references` generates this page from the source. -->"

HELP_WIDTH = 100

METRIC_SOURCES = {
    "Backups": "cli/commands/backup.py",
    "The outbox relay": "cli/commands/outbox.py",
    "The mirror": "cli/commands/mirror.py",
    "The notary": "tools/notary/service.py",
}
"""These programs need other servers to run, so their metrics are read from their source."""


def text_section(heading: str, text: str) -> str:
    return f"{heading}\n\n```text\n{text.rstrip()}\n```"


def markdown_table(header: list[str], rows: list[list[str]]) -> str:
    separator = ["---"] * len(header)
    lines = [f"| {' | '.join(cells)} |" for cells in [header, separator, *rows]]
    return "\n".join(lines)


def _commands() -> Iterator[str]:
    yield "# All commands and options"
    yield "[Command-line interface](cli.md) has the rules that the commands share."
    yield _help_section()
    for name in sorted(COMMANDS):
        yield _help_section(name)


def _help_section(*words: str) -> str:
    result = CliRunner().invoke(
        load_app(), [*words, "--help"], prog_name="replog", terminal_width=HELP_WIDTH
    )
    assert result.exit_code == 0, (words, result.output)
    command = " ".join(["replog", *words])
    return text_section(f"## `{command}`", result.stdout)


def _metrics() -> Iterator[str]:
    yield "# All metrics"
    yield "[Metrics and log records](monitoring.md) lists the main ones, with their labels."
    # The source adds the metric that only a node with TLS serves.
    node_metrics = _scrape_node() | _declared_metrics("http/routes/administration/metrics.py")
    yield "## Nodes"
    yield _metric_table(node_metrics)
    for program, module in METRIC_SOURCES.items():
        yield f"## {program}"
        yield _metric_table(_declared_metrics(module))


def _metric_table(descriptions: dict[str, str]) -> str:
    rows = [[f"`{name}`", descriptions[name]] for name in sorted(descriptions)]
    return markdown_table(["Metric", "Meaning"], rows)


def _scrape_node() -> dict[str, str]:
    """Return the description of each metric that a real node serves, by name."""
    with LocalCluster(secondaries=0) as cluster:
        opener = build_opener(ProxyHandler({}))
        with opener.open(f"{cluster.urls[0]}/metrics", timeout=30) as response:
            text = response.read().decode()
    return dict(re.findall(r"(?m)^# HELP (replog_\w+) (.*)$", text))


def _declared_metrics(module: str) -> dict[str, str]:
    """Return the metrics whose literal name and description begin a call or a tuple in `module`."""
    path = Path(replog.__file__).parent / module
    tree = ast.parse(path.read_text(encoding="utf-8"))
    descriptions = {}
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name("CounterMetricFamily")):
                continue  # The served name differs, because the library appends `_total`.
            case (
                ast.Call(args=[ast.Constant(str(name)), ast.Constant(str(description)), *_])
                | ast.Tuple(elts=[ast.Constant(str(name)), ast.Constant(str(description)), *_])
            ) if name.startswith("replog_"):
                descriptions[name] = description
    assert descriptions, f"{module} declares no metrics"
    return descriptions


def _exceptions() -> Iterator[str]:
    yield "# All Python exceptions"
    yield "Import these from `replog`. [Python client](python.md#errors) says how to handle them."
    rows = []
    for name in sorted(replog.client.__all__):
        value = getattr(replog.client, name)
        if inspect.isclass(value) and issubclass(value, Exception):
            bases = ", ".join(f"`{base.__name__}`" for base in value.__bases__)
            summary = value.__doc__.splitlines()[0]
            rows.append([f"`{name}`", bases, summary])
    yield markdown_table(["Class", "Derives from", "Meaning"], rows)


PAGES = {"commands.md": _commands, "metrics.md": _metrics, "exceptions.md": _exceptions}


def render(name: str) -> str:
    title, *blocks = PAGES[name]()
    return "\n\n".join([title, NOTICE, *blocks]) + "\n"


if __name__ == "__main__":
    for page in PAGES:
        (DIRECTORY / page).write_text(render(page), encoding="utf-8")
