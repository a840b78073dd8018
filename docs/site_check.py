"""Fails if a page of the built site shows anything else than GitHub shows for the page's source.

    python -m docs.site_check build/pages build/site

The comparison covers the text, the exact content of code, and the structure: headings, paragraphs,
lists with their numbers and nesting, tables, emphasis and the extent of links. The expected page
comes from the repository, and not from the copy that `site_pages` has adapted.
"""

from __future__ import annotations

import difflib
import re
import sys
from html.parser import HTMLParser
from pathlib import Path

from docs.site_pages import GITHUB

EXTENDED_PAGES = (Path("docs/reference/api.md"), Path("docs/reference/routes.md"))
"""The site appends a generated reference to each of these, so only the beginning is compared."""

_HEADINGS = {"h1", "h2", "h3", "h4", "h5", "h6"}
_BLOCKS = {*_HEADINGS, "blockquote", "li", "ol", "table", "td", "th", "tr", "ul"}
_INLINE = {"a", "code", "em", "img", "s", "strong"}


class _Outline(HTMLParser):
    """Reduces HTML to what a reader sees, without the theme's wrappers and the highlighting.

    Attributes:
        lines: A line for each paragraph, each line of a code block, and each block's start and end.
    """

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self._text = ""
        self._is_in_code_block = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if self._is_in_code_block:
            return
        if tag in _INLINE:
            self._text += f"<{tag}>"
        elif tag in {"p", "br"}:
            self._end_paragraph()
        elif tag == "pre":
            self._end_paragraph()
            self._is_in_code_block = True
        elif tag in _BLOCKS:
            self._end_paragraph()
            first_number = dict(attrs).get("start")
            self.lines.append(f"<{tag} start={first_number}>" if first_number else f"<{tag}>")

    def handle_endtag(self, tag: str) -> None:
        if tag == "pre":
            self._end_code_block()
        elif self._is_in_code_block:
            return
        elif tag in _INLINE and tag != "img":
            self._text += f"</{tag}>"
        elif tag == "p":
            self._end_paragraph()
        elif tag in _BLOCKS:
            self._end_paragraph()
            self.lines.append(f"</{tag}>")

    def handle_data(self, data: str) -> None:
        self._text += data

    def _end_paragraph(self) -> None:
        words = self._text.split()
        if words:
            self.lines.append(" ".join(words))
        self._text = ""

    def _end_code_block(self) -> None:
        self.lines += ["<pre>", *self._text.strip("\n").split("\n"), "</pre>"]
        self._text = ""
        self._is_in_code_block = False


def _outline(html: str) -> list[str]:
    parser = _Outline()
    parser.feed(html)
    parser.close()
    return parser.lines


def _article(page: str) -> str:
    """Return a built page from its title to the end of its content, without the permalinks."""
    [article] = re.findall(r"(?s)<article.*?(<h1.*)</article>", page)
    return re.sub(r'<a class="headerlink".*?</a>', "", article)


def differences(markdown: str, page: str, *, is_extended: bool = False) -> list[str]:
    """Return a unified diff from GitHub's view of `markdown` to the built `page`, or no lines."""
    expected = _outline(GITHUB.render(markdown))
    shown = _outline(_article(page))
    if is_extended:
        shown = shown[: len(expected)]
    return list(difflib.unified_diff(expected, shown, "GitHub", "the site", n=1, lineterm=""))


def check_site(pages: Path, site: Path) -> None:
    """Compare each page that has a copy in `pages`, and exit with an error if one differs."""
    sources = sorted(copy.relative_to(pages) for copy in pages.rglob("*.md"))
    if not sources:
        sys.exit(f"{pages} has no pages")

    wrong_count = 0
    for source in sources:
        directory = source.parent if source.name == "README.md" else source.with_suffix("")
        page = (site / directory / "index.html").read_text(encoding="utf-8")
        markdown = source.read_text(encoding="utf-8")
        diff = differences(markdown, page, is_extended=source in EXTENDED_PAGES)
        if diff:
            wrong_count += 1
            print(source, *diff, "", sep="\n")
    if wrong_count:
        sys.exit(
            f"The site shows {wrong_count} of {len(sources)} pages differently from GitHub. "
            "Write those passages in another way, or extend docs/site_pages.py."
        )
    print(f"The site shows all {len(sources)} pages as GitHub does.")


if __name__ == "__main__":
    check_site(Path(sys.argv[1]), Path(sys.argv[2]))
