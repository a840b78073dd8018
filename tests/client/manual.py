"""The Python reference, and the snippets in it."""

import re

from tests.project.source import ROOT

TEXT = (ROOT / "docs/reference/python.md").read_text()


def snippets_of(text):
    return re.findall(r"^```python\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
