"""Adapts the copies of the pages, which are written for GitHub, to the site's generator.

    python -m docs.site_pages build/pages

GitHub follows CommonMark, and the generator uses Python-Markdown. `site_check` verifies that both
then show the same.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

GITHUB = MarkdownIt("commonmark").enable(["table", "strikethrough"])
"""Reads a page as GitHub does."""

_ITEM_INDENT = 4
"""With less, the generator ends a list item early, and shows the item's commands as prose."""

_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def _indent_item(lines: list[str], item: Token) -> None:
    first, end = item.map
    marker = f"{item.info}{item.markup} "
    padding = " " * (_ITEM_INDENT - len(marker))
    for number in range(first + 1, end):
        lines[number] = padding + lines[number]

    has_several_blocks = any(line.isspace() for line in lines[first:end])
    if has_several_blocks:
        # Without a blank line, the next item would continue this item's last paragraph.
        lines[end - 1] += "\n"


def _unescape_pipes_in_code(row: str) -> str:
    r"""In a table, GitHub needs `\|` for a pipe in code, but the generator would show the `\`."""
    return re.sub("`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row)


def _keep_spaces_in_code(lines: list[str], inline: Token) -> None:
    """The generator strips the spaces around inline code, but leaves HTML entities alone."""
    first, end = inline.map
    for code in inline.children:
        if code.type == "code_inline" and code.content != code.content.strip():
            source = f"{code.markup}{code.content}{code.markup}"
            entities = "".join(f"&#{ord(character)};" for character in code.content)
            for number in range(first, end):
                lines[number] = lines[number].replace(source, f"<code>{entities}</code>")


def adapt(markdown: str) -> str:
    """Return the text from which the generator builds what GitHub shows for `markdown`."""
    lines = markdown.splitlines(keepends=True)
    for token in GITHUB.parse(markdown):
        if token.type == "list_item_open":
            _indent_item(lines, token)
        elif token.type == "tr_open":
            number = token.map[0]
            lines[number] = _unescape_pipes_in_code(lines[number])
        elif token.type == "inline":
            _keep_spaces_in_code(lines, token)
    return "".join(lines)


def adapt_pages(directory: Path) -> None:
    """Rewrite every page under `directory`."""
    for page in directory.rglob("*.md"):
        text = adapt(page.read_text(encoding="utf-8"))
        if page.name == "CHANGELOG.md" or page.parent.name == "internals":
            # The search prefers headings, so theirs would outrank the current procedures.
            text = _NOT_SEARCHED + text
        page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    adapt_pages(Path(sys.argv[1]))
