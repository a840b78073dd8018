"""The search and the review of docs/operations/erase.md select one person's entries."""

import json
import shlex
import subprocess
import unicodedata
from contextlib import closing

import pytest

from replog.node.disk.directory import state_path
from replog.storage.files import PosixFilesystem
from replog.storage.log import Log
from replog.storage.node_state import StoredNodeState, store_node_state
from tests.cli.runner import invoke
from tests.drills.manual import read_steps
from tests.storage.logs import LOG_ID, append
from tests.support.launching import ROOT
from tests.support.tools import needs

ADDRESS = "müller+shop@acme.example"
OTHER_ADDRESSES = [f"jo{ADDRESS}", f"a.{ADDRESS}", f"{ADDRESS}.org"]
MESSAGES = [
    json.dumps({"user": ADDRESS}),
    json.dumps({"user": ADDRESS.upper()}),
    json.dumps({"to": [f"Zoë <{ADDRESS.title()}>"]}, ensure_ascii=False),
    json.dumps({ADDRESS: True}),
    json.dumps({"note": f"äöü {OTHER_ADDRESSES[0]}\n{ADDRESS}"}),
    r'{"user":"\u006d\u00FCller\u002Bshop\u0040acme.example"}',
    f'{{"user":"{ADDRESS}","user":"a repeated key"}}',
    f"login failed for {ADDRESS}.",
]
ENCODED_MESSAGES = [
    json.dumps(ADDRESS),
    json.dumps({"body": MESSAGES[0]}),
    f"INFO {MESSAGES[0]}",
    json.dumps({"user": ADDRESS, "score": float("nan")}),
    MESSAGES[0][:-1],
    unicodedata.normalize("NFD", ADDRESS),
    "GET /?user=m%C3%BCller%2Bshop%40acme.example",
]


def write_log(directory, messages):
    directory.mkdir()
    with closing(Log.open(PosixFilesystem(), str(directory), log_id=LOG_ID)) as log:
        append(log, *messages)
        log.sync()
        log.store_durable_mark()
    state = StoredNodeState(node_id="a", log_id=LOG_ID, epoch=1, epoch_owner="a/process")
    store_node_state(PosixFilesystem(), state_path(str(directory)), state)


def review(backup, text):
    """Run the manual's commands, and return the options that they leave in ids.txt."""
    steps = read_steps((ROOT / "docs/operations/erase.md").read_text(), "Review the matches")
    script = (steps[1] + steps[2]).replace("TEXT", shlex.quote(text))
    search, _, rest = script.replace("BACKUP", shlex.quote(str(backup))).partition(">")
    found = invoke(*shlex.split(search)[1:])
    assert found.exit_code == 0, found.output
    command = ["sh", "-ec", f"cat >{rest}"]
    subprocess.run(command, input=found.stdout.encode(), cwd=backup.parent, check=True)
    return (backup.parent / "ids.txt").read_text().split()


@needs("jq")
@pytest.mark.parametrize(
    ("text", "messages", "others"),
    [
        (ADDRESS, 30 * MESSAGES, OTHER_ADDRESSES),
        ("ller", MESSAGES + ENCODED_MESSAGES, OTHER_ADDRESSES),
        (r"m\u00fcller", ENCODED_MESSAGES[:5], []),
        (
            "Jürgen",
            [json.dumps({"name": "Jürgen Müller"}), "Müller, Jürgen", "call JÜRGEN MÜLLER today"],
            ["Jürgen Möller", "Möller, Jürgen", "Hans-Jürgen Müller", "jürgen müllerschön"],
        ),
        ("Ann Lee", ["Ann Leeson, Ann Lee"], ["Ann Leeson, Ann"]),
    ],
    ids=["address", "ascii-part", "escaped", "first-name", "adjacent-names"],
)
def test_recipe_erases_each_spelling_of_a_person_and_nobody_else(tmp_path, text, messages, others):
    backup = tmp_path / "backup"
    archive = tmp_path / "archive"
    kept = ["unrelated", *others, *(json.dumps({"user": address}) for address in others)]
    write_log(backup, messages + kept)
    (tmp_path / "others.txt").write_text("\n".join(others), encoding="utf-8")

    erased = invoke("erase", backup, archive, "--json", *review(backup, text))

    assert erased.exit_code == 0, erased.output
    assert json.loads(erased.stdout)["erased"] == list(range(1, len(messages) + 1))
    assert review(archive, text) == []
