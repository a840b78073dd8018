"""`replog get -o csv` and the console's download write the same file."""

import json
import random

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.console.page import Console
from tests.support.cluster import ProcessCluster
from tests.support.formulas import GUARDED_CELLS, HARMLESS_TEXTS
from tests.support.tools import needs

pytestmark = [pytest.mark.slow, needs("chromium")]

PIECES = [
    *'=+-@;,"\\/ \t\r\n\x00\x1b\x7f\x85\xa0\u202e\u2028\ufeff\uff1d\uff0d1٣ü😀',
    "-1",
    "E5",
    ".5",
    ";+",
    "\n-",
]
MESSAGES = [
    *GUARDED_CELLS,
    *HARMLESS_TEXTS,
    '{"url": "\\/x"}',
    '{"a": 12345678901234567890.10, "a": -1E5, "b": [{"c": null}, {"c": [true, {}]}]}',
    '{"b.c": "dotted", "b.c.d": 1, "bc": 2, "url": "\\/x"}',
    '[{"a": "half of a pair: \\ud83d"}]',
    '{"a": NaN, "name": "M\\u00fcller"}',
    '"M\\u00fcller"',
    "x" * 32_000,
    "x" * 32_001,
    "x" + "😀" * 16_000,
]


def test_command_and_console_write_the_same_csv(browser, tmp_path):
    rng = random.Random(1)
    texts = ["".join(rng.choices(PIECES, k=rng.randint(1, 5))) for _ in range(500)]
    events = [json.dumps({"a": text, "b": {"c": [text, 1]}}) for text in texts]
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().urls[0]
        with Client(url) as client:
            client.append_many([*texts, *events])
            client.append_many(MESSAGES, topic="-topic")
        for columns in ([], ["a", "b", "b.c", "=absent"]):
            query = "&".join(f"column={path}" for path in columns)
            console = Console(browser, url, fragment=f"#entries?{query}")
            console.page.wait_for_selector(".row")
            with console.page.expect_download() as started:
                console.page.click("#download-csv")
            downloaded = started.value.path().read_bytes()
            console.close()
            options = [f"--column={path}" for path in columns]
            printed = invoke("get", "-o", "csv", *options, "--url", url).stdout_bytes
            assert printed.split(b"\r\n") == downloaded.split(b"\r\n")
