"""Writes the generated parts of handwritten pages: the tables of settings and the list of alerts.

A page marks each part with two comments, and `make references` replaces what is between them.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import yaml

from docs.generated_pages import markdown_table
from replog.admin.provisioning.templates import render_template
from replog.cli.help import SERVE_SECTIONS
from replog.config.settings import SETTINGS

ROOT = Path(__file__).parent.parent
ALERTS_PAGE = ROOT / "docs/operations/monitoring.md"
SETTINGS_PAGE = ROOT / "docs/reference/configuration.md"
PAGES = (ALERTS_PAGE, SETTINGS_PAGE)

GENERATED_PART = re.compile(
    r"(?P<start><!-- `make references` generates (?P<name>[\w ]+)\. -->)"
    r".*?"
    r"(?P<end><!-- End of the generated part\. -->)",
    re.DOTALL,
)

PATH_IN_MANUAL = re.compile(r"(?P<path>docs/[\w/-]+\.md)(?:#(?P<anchor>[\w-]+))?")

SPECIAL_DEFAULTS = {
    "role": "required",
    "data_dir": "required",
    "advertise_url": "from `host` and `port`",
    "peer_url": "`advertise_url`",
    "bootstrap_quorum": "all, with failover",
    "tokens": "required, except on loopback",
}
"""The settings that are required, or are derived from others."""


def _settings_table(section: str) -> str:
    """Return the table of the settings that `replog serve --help` lists under `section`."""
    settings = [SETTINGS[name] for name in SERVE_SECTIONS[section] if name != "config"]
    rows = []
    for setting in settings:
        default = SPECIAL_DEFAULTS.get(setting.name, setting.default_text)
        values = re.sub(r"http://[\w.:]+", r"`\g<0>`", setting.expects)
        rows.append([f"`{setting.name}`", default, setting.help, values])
    return markdown_table(["Setting", "Default", "Meaning", "Values"], rows)


def _alerts() -> str:
    [group] = yaml.safe_load(render_template("alerts.yaml"))["groups"]
    blocks = []
    for rule in group["rules"]:
        description = PATH_IN_MANUAL.sub(_link, rule["annotations"]["description"])
        blocks.append(f"### {rule['alert']}")
        blocks.extend(description.splitlines())
    return "\n\n".join(blocks)


def _link(reference: re.Match[str]) -> str:
    """Return a link from the page of the alerts. Its text is the heading that it leads to."""
    page = ROOT / reference["path"]
    target = os.path.relpath(page, ALERTS_PAGE.parent)
    headings = re.findall(r"(?m)^#+ (.*)$", page.read_text(encoding="utf-8"))
    anchor = reference["anchor"]
    if anchor is None:
        return f"[{headings[0]}]({target})"
    by_anchor = {_anchor_of(heading): heading for heading in headings}
    assert anchor in by_anchor, f"an alert names {reference[0]}, which does not exist"
    return f"[{by_anchor[anchor]}]({target}#{anchor})"


def _anchor_of(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def _fill(part: re.Match[str]) -> str:
    if part["name"] == "the alerts":
        text = _alerts()
    else:
        text = _settings_table(part["name"].removeprefix("the settings of "))
    return f"{part['start']}\n\n{text}\n\n{part['end']}"


def render(page: Path) -> str:
    """Return the text of `page` with current generated parts, whose lines are not wrapped yet."""
    text, count = GENERATED_PART.subn(_fill, page.read_text(encoding="utf-8"))
    assert count, f"{page} has no generated part"
    return text


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(render(path), encoding="utf-8")
