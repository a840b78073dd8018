"""The tools that adapt the pages to the site's generator, and that compare the result with GitHub.

`make docs` applies both to the real pages.
"""

from pathlib import Path

import pytest

from docs import site_check, site_pages

MARKDOWN = """\
# Erase

1. Delete the `ARCHIVE`:

       rm -rf ARCHIVE
       replog leftovers /var/lib/replog* <texts

2. Check **all** machines.
   - One
   - Two
"""
PAGE = """\
<nav><ul><li>Overview</li></ul></nav>
<article><h1>Erase<a class="headerlink" href="#erase">&para;</a></h1>
<ol><li><p>Delete the <code>ARCHIVE</code>:</p>
<div class="highlight"><pre><code><span>rm</span> -rf ARCHIVE
replog leftovers /var/lib/replog* &lt;texts
</code></pre></div></li>
<li>Check <strong>all</strong>
machines.<ul><li>One</li><li>Two</li></ul></li></ol></article>
"""
FAULTS = {
    "commands shown as prose": ("pre>", "p>"),
    "commands run together": ("ARCHIVE\nreplog", "ARCHIVE replog"),
    "command is indented": ("\nreplog", "\n replog"),
    "redirection read as HTML": ("&lt;texts", "<texts>"),
    "steps are merged": ("</div></li>\n<li>", "</div>2. "),
    "numbers start again": ("</div></li>\n", "</div></li></ol><ol>"),
    "numbers start later": ("<ol>", '<ol start="2">'),
    "nested list is flattened": ("<ul><li>One</li><li>Two</li></ul>", "</li><li>One</li><li>Two"),
    "inline code is changed": ("<code>ARCHIVE</code>", "<code>\\ARCHIVE</code>"),
    "inline code is prose": ("<code>ARCHIVE</code>", "ARCHIVE"),
    "emphasis is lost": ("<strong>all</strong>", "**all**"),
    "text is added": ("</article>", "<p>More</p></article>"),
}


def test_theme_and_highlighting_are_no_difference():
    assert site_check.differences(MARKDOWN, PAGE) == []


@pytest.mark.parametrize("fault", FAULTS)
def test_garbled_page_differs(fault):
    assert site_check.differences(MARKDOWN, PAGE.replace(*FAULTS[fault]))


def test_extended_page_may_differ_only_after_its_source_ends():
    extended = PAGE.replace("</article>", "<h2>Routes</h2></article>")
    assert site_check.differences(MARKDOWN, extended, is_extended=True) == []
    assert site_check.differences(MARKDOWN, extended.replace("rm", "mv"), is_extended=True)


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def test_check_fails_if_the_site_follows_a_copy_that_differs_from_its_source(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    write("docs/erase.md", MARKDOWN)
    write("pages/docs/erase.md", MARKDOWN)
    write("site/docs/erase/index.html", PAGE)
    site_check.check_site(Path("pages"), Path("site"))

    write("pages/docs/erase.md", MARKDOWN.replace("-rf", "-r"))
    write("site/docs/erase/index.html", PAGE.replace("-rf", "-r"))
    with pytest.raises(SystemExit, match="1 of 1 pages"):
        site_check.check_site(Path("pages"), Path("site"))
    assert "-rm -rf ARCHIVE\n+rm -r ARCHIVE\n" in capsys.readouterr().out


def test_check_fails_without_pages(tmp_path):
    with pytest.raises(SystemExit, match="no pages"):
        site_check.check_site(tmp_path, tmp_path)


@pytest.mark.parametrize(
    ("markdown", "adapted"),
    [
        ("1. Run:\n\n       ls\n", "1. Run:\n\n        ls\n"),
        ("10. Run:\n\n        ls\n", "10. Run:\n\n        ls\n"),
        ("- One\n  - Two\n    more\n", "- One\n    - Two\n        more\n"),
        ("1. One\n\n   More\n2. Two\n", "1. One\n\n    More\n\n2. Two\n"),
        ("| `a\\|b` \\| |\n|---|\n", "| `a|b` \\| |\n|---|\n"),
        ("After `; ` and `x`\n", "After <code>&#59;&#32;</code> and `x`\n"),
        ("```\n1. `a `\n   b\n```\n", "```\n1. `a `\n   b\n```\n"),
    ],
    ids=["step", "tenth step", "nested", "paragraphs", "pipe", "space in code", "code block"],
)
def test_page_is_adapted_to_the_generator(markdown, adapted):
    lines = [line.rstrip() for line in site_pages.adapt(markdown).rstrip().splitlines()]
    assert lines == adapted.splitlines()
