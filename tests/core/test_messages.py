"""The manual's description of the messages between nodes."""

import re
from pathlib import Path
from typing import get_args

from replog.core.messages import Message

PROTOCOL_PAGE = Path(__file__).parents[2] / "docs/internals/protocol.md"


def test_table_of_the_protocol_page_lists_each_message_once():
    section = PROTOCOL_PAGE.read_text(encoding="utf-8").split("### Messages")[1].split("###")[0]
    first_cells = re.findall(r"(?m)^\| (`.*?) \|", section)
    listed = re.findall(r"`(\w+)`", " ".join(first_cells))
    assert sorted(listed) == sorted(kind.__name__ for kind in get_args(Message))
