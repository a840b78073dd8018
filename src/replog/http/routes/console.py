"""The page at /console and that of the lesson, made of the files in `console`.

DISK. A browser gets all in one answer: it starts sooner than with a file for each module, and no
part can be missing.
"""

from __future__ import annotations

import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from importlib.resources import files

MODULES = (
    "cluster",
    "receipt",
    "consumers",
    "log",
    "topics",
    "stage",
    "minutes",
    "append",
    "console",
)
"""Each behind those that it imports."""

_IMPORT = re.compile(r"^import (.+) from '\./(\w+)\.js'$", re.MULTILINE)
_EXPORT = re.compile(r"^export (?=(?:const|function|async function) (\w+))", re.MULTILINE)


@cache
def console_page() -> tuple[str, str]:
    """Return the console, and the policy by which a browser runs its script and nothing else.

    The policy ends with the addresses that the page may ask: more may follow.
    """
    return _page("index.html", "console.css", "".join(map(_scope, MODULES)))


@cache
def lesson_page() -> tuple[str, str]:
    """Return the page of `replog up --lab`, and its policy."""
    return _page("lesson.html", "lesson.css", _read("lesson.js"))


def _page(name: str, style_name: str, script: str) -> tuple[str, str]:
    style = _read(style_name)
    page = _read(name).replace("<style>", f"<style>{style}")
    page = page.replace('<script type="module">', f'<script type="module">{script}')
    policy = (
        f"default-src 'none'; script-src {_source(script)}; style-src {_source(style)}; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "connect-src 'self'"
    )
    return page, policy


def _read(name: str) -> str:
    return files("replog.http").joinpath("console", name).read_text(encoding="utf-8")


def _scope(module: str) -> str:
    """Return a module as a function of the one script, which returns what it exports."""
    text = _read(f"{module}.js")
    exported = ", ".join(_EXPORT.findall(text))
    text = _EXPORT.sub("", _IMPORT.sub(r"const \1 = \2_js", text))
    return f"const {module}_js = (() => {{\n{text}return {{ {exported} }}\n}})()\n"


def _source(text: str) -> str:
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
