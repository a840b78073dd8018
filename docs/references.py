"""Adds the generated references to the pages from which `make docs` builds the site.

    python -m docs.references build/pages/docs/reference

The repository has only the introduction of each such page, so a link to the page works in both
places. The rest is what the product itself shows: a node's `/docs` and `/problems`, and the
docstrings, which mkdocstrings renders. `generated_pages` writes the references that are committed.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import replog.client
import replog.testing
from docs.generated_pages import text_section
from replog.http.problem_types import PROBLEMS, problem_page
from replog.http.routes.administration.pages import render_reference

EXAMPLE_URL = "http://127.0.0.1:8000"

CLIENTS = ("Client", "Producer", "AsyncClient", "AsyncProducer")

RETURNED_TYPES = (
    "iterators.Reading",
    "iterators.AsyncReading",
    "results.DamagedRange",
    "results.MasterStatus",
    "results.Reach",
)
"""The types that programs get from the client, but do not import."""


def fetch_openapi_document() -> dict[str, object]:
    """Return the OpenAPI document of a real node that has every optional route."""
    with tempfile.TemporaryDirectory() as secrets:
        tokens = str(Path(secrets, "tokens.txt"))
        add_token = [sys.executable, "-m", "replog", "token", tokens, "nodes", "node"]
        subprocess.run(add_token, check=True, capture_output=True)
        options = ["--tokens", tokens, "--secrets-dir", secrets]
        with replog.testing.LocalCluster(secondaries=0, master_options=options) as cluster:
            opener = build_opener(ProxyHandler({}))
            with opener.open(f"{cluster.urls[0]}/openapi.json", timeout=30) as response:
                return json.load(response)


def routes(document: Mapping[str, object]) -> Iterator[str]:
    yield "Download the [OpenAPI document](openapi.json), or skip to the [errors](#error-types)."
    yield f'<div class="routes">\n{render_reference(document, EXAMPLE_URL)}\n</div>'
    yield "## Error types"
    for kind in PROBLEMS.values():
        yield text_section(f"### `{kind.name}`", problem_page(kind).rpartition("\n\n")[0])


def python_api() -> Iterator[str]:
    others = [name for name in replog.client.__all__ if name not in CLIENTS]
    errors = [name for name in others if name.endswith(("Error", "Warning"))]
    results = [name for name in others if name not in errors]
    sections = [
        ("Clients and producers", "replog.client", CLIENTS),
        ("Results and types", "replog.client", [*results, *RETURNED_TYPES]),
        ("Errors and warnings", "replog.client", errors),
        ("`replog.testing`", "replog.testing", replog.testing.__all__),
    ]
    for title, module, names in sections:
        yield f"## {title}"
        yield from (f"::: {module}.{name}" for name in names)


def add_references(directory: Path, document: Mapping[str, object]) -> None:
    """Append each reference to its page in `directory`, which is a copy of `docs/reference`."""
    pages = {"routes.md": routes(document), "api.md": python_api()}
    for name, blocks in pages.items():
        page = directory / name
        text = "\n\n".join((page.read_text(encoding="utf-8").rstrip(), *blocks))
        page.write_text(f"{text}\n", encoding="utf-8")
    (directory / "openapi.json").write_text(json.dumps(document, indent=2), encoding="utf-8")


if __name__ == "__main__":
    add_references(Path(sys.argv[1]), fetch_openapi_document())
