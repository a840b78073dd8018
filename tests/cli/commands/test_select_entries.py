"""examples/select_entries.py selects all entries of one person, and none of anybody else."""

import json
import re
import shlex
import subprocess
import sys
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

SCRIPT = ROOT / "examples/select_entries.py"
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


def run_script(directory, *arguments):
    command = [sys.executable, "-IS", SCRIPT, *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def select(backup, text, *options):
    """Run the script on a real search. Searching in this process saves the start of `replog`."""
    found = invoke("get", "--backup", backup, "--contains", text, "--ignore-case", "--json")
    (backup.parent / "found.jsonl").write_text(found.stdout, encoding="utf-8")
    replay = f"--replog=sh -c 'cat found.jsonl; exit {found.exit_code}'"
    return run_script(backup.parent, replay, *options, backup, "review.txt", text)


def decide(directory, choose):
    """Answer each open question with `choose(subject)`, and return the subjects."""
    path = directory / "review.txt"
    question = re.compile(r"^\?( +\d+ +(.*))$", re.MULTILINE)
    text = path.read_text(encoding="utf-8")
    path.write_text(question.sub(lambda line: choose(line[2]) + line[1], text), encoding="utf-8")
    return [subject for _, subject in question.findall(text)]


def keeping(*others):
    return lambda subject: "keep" if subject in map(repr, others) else "erase"


def assert_refused(result, reason, code=1):
    assert (result.returncode, result.stdout) == (code, ""), result.stderr
    assert reason in result.stderr
    assert "Traceback" not in result.stderr


@pytest.fixture
def backup(tmp_path):
    write_log(tmp_path / "backup", [ADDRESS, OTHER_ADDRESSES[0]])
    return tmp_path / "backup"


def test_documented_commands_select_the_entries_of_several_identifiers(tmp_path):
    write_log(tmp_path / "backup", [ADDRESS, OTHER_ADDRESSES[0], "-Zoë", f"-Zoë <{ADDRESS}>"])
    page = (ROOT / "docs/operations/find-entries.md").read_text()
    listing = read_steps(page, "Review the matches")[1]
    check = read_steps(page, "Check an archive")[1]
    replog = tmp_path / "replog"
    replog.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m replog "$@"\n')
    replog.chmod(0o755)

    def run(step):
        script = step.replace("python3", shlex.quote(sys.executable))
        script = script.replace("/opt/replog", shlex.quote(str(ROOT)))
        script = script.replace("BACKUP", "backup").replace("ARCHIVE", "archive")
        script = script.replace("TEXT", f"-- {ADDRESS} -zoë")
        command = ["sh", "-c", f'PATH="$PWD:$PATH"; {script}']
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert_refused(run(listing), "3 left")
    assert (tmp_path / "review.txt").stat().st_mode & 0o777 == 0o600
    decide(tmp_path, keeping(*OTHER_ADDRESSES))
    assert run(listing).returncode == 0
    ids = (tmp_path / "ids.txt").read_text().split()
    assert ids == ["--id=1", "--id=3", "--id=4"]
    assert invoke("erase", tmp_path / "backup", tmp_path / "archive", *ids).exit_code == 0
    checked = run(check)
    assert (checked.returncode, checked.stdout) == (0, ""), checked.stderr


@pytest.mark.parametrize(
    ("text", "messages", "others"),
    [
        (ADDRESS, 30 * MESSAGES, OTHER_ADDRESSES),
        (ADDRESS, ENCODED_MESSAGES[:5], OTHER_ADDRESSES),
        (
            ADDRESS,
            [json.dumps({"to": OTHER_ADDRESSES[0], "log": log}) for log in ENCODED_MESSAGES[:5]],
            OTHER_ADDRESSES,
        ),
        ("𠮷田@x", [json.dumps(["a𠮷田@x", json.dumps("𠮷田@x")])], ["a𠮷田@x"]),
        ("ller", MESSAGES + ENCODED_MESSAGES, OTHER_ADDRESSES),
        (r"m\u00fcller", ENCODED_MESSAGES[:5], []),
        (
            "Jürgen",
            [json.dumps({"name": "Jürgen Müller"}), "Müller, Jürgen", "call JÜRGEN MÜLLER today"],
            ["Jürgen Möller", "Möller, Jürgen", "Hans-Jürgen Müller", "jürgen müllerschön"],
        ),
        ("Ann Lee", ["Ann Leeson, Ann Lee"], ["Ann Leeson, Ann"]),
        ("strauss@x", ["ßßß strauß@x", "jostrauss@x Strauß@x"], ["jostrauss@x", "jostrauß@x"]),
        (
            "ann@x",
            [
                '{"to":"ann@x","to":"joann@x"}',
                5000 * "[" + r'"joann@x","\u0061nn@x"' + 5000 * "]",
                r'{"to":"\ud83dann@x\u2028"}',
                'joann@x wrote "to ann@x',
                "x" * 100_000 + "ann@x",
            ],
            ["joann@x"],
        ),
        ("nancy@x", [r'jonancy@x is "corp\nancy@x"'], ["jonancy@x"]),
        ("4711", ['{"a":"47110","id":4711}'], ["47110"]),
    ],
    ids=[
        "address",
        "embedded-json",
        "embedded-json-beside-another-person",
        "embedded-surrogate-pair",
        "ascii-part",
        "escaped",
        "first-name",
        "adjacent-names",
        "case-folding",
        "unusual-json",
        "false-escape",
        "number",
    ],
)
def test_each_spelling_of_a_person_is_erased_and_nobody_else(tmp_path, text, messages, others):
    backup = tmp_path / "backup"
    archive = tmp_path / "archive"
    kept = ["unrelated", *others, *(json.dumps({"user": address}) for address in others)]
    write_log(backup, messages + kept)
    assert_refused(select(backup, text), "unfinished")
    decide(tmp_path, keeping(*others))

    erased = invoke("erase", backup, archive, "--json", *select(backup, text).stdout.split())

    assert erased.exit_code == 0, erased.output
    assert json.loads(erased.stdout)["erased"] == list(range(1, len(messages) + 1))
    assert select(archive, text, "--check").returncode == 0
    assert select(backup, text, "--check").returncode == 1


def test_namesakes_are_decided_by_entry_and_again_if_an_id_is_reused(tmp_path):
    pisa, oslo = (json.dumps({"name": "Ann Lee", "city": city}) for city in ("Pisa", "Oslo"))
    write_log(tmp_path / "backup", [pisa, oslo])
    write_log(tmp_path / "restored", [oslo])
    select(tmp_path / "backup", "Ann Lee")
    assert decide(tmp_path, lambda _: "each") == ["'Ann Lee'"]
    assert_refused(select(tmp_path / "backup", "Ann Lee"), "2 left")
    decide(tmp_path, lambda entry: "erase" if "Pisa" in entry else "keep")

    assert select(tmp_path / "backup", "Ann Lee").stdout == "--id=1\n"
    assert_refused(select(tmp_path / "restored", "Ann Lee"), "1 left")


def test_replog_is_found_in_a_virtual_environment_that_is_not_in_path(backup, monkeypatch):
    monkeypatch.setenv("PATH", str(backup))
    assert_refused(run_script(backup.parent, backup, "review.txt", ADDRESS), "2 left")


def test_match_without_a_spelling_is_reviewed_as_an_entry(tmp_path):
    (tmp_path / "found.jsonl").write_text('{"id":7,"message":"other"}\n')
    result = run_script(tmp_path, "--replog=sh -c 'cat found.jsonl'", "backup", "review.txt", "ann")
    assert_refused(result, "1 left")
    assert decide(tmp_path, keeping()) == ["entry 7: 'other'"]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("? 1 {}", "1 left"),
        ("", "1 left"),
        ("kep 1 {}", "expected erase or keep or each"),
        ("{}", "expected a decision"),
        ("keep 1 {0}\nerase 1 {0}", "another decision"),
    ],
    ids=["undecided", "deleted", "misspelt", "malformed", "contradictory"],
)
def test_no_id_is_printed_while_one_decision_is_unclear(backup, line, reason):
    select(backup, ADDRESS)
    decide(backup.parent, keeping(*OTHER_ADDRESSES))
    path = backup.parent / "review.txt"
    path.write_text(re.sub("(?m)^keep.*", line.format(repr(OTHER_ADDRESSES[0])), path.read_text()))
    assert_refused(select(backup, ADDRESS), reason)


def test_review_of_another_person_is_refused_and_unchanged(backup):
    select(backup, ADDRESS)
    decide(backup.parent, keeping(*OTHER_ADDRESSES))
    before = (backup.parent / "review.txt").read_bytes()
    assert_refused(select(backup, OTHER_ADDRESSES[0]), "not a review of these texts")
    assert (backup.parent / "review.txt").read_bytes() == before


@pytest.mark.parametrize("options", [[], ["--check"]])
def test_partial_search_fails_although_all_its_matches_are_decided(backup, options):
    select(backup, ADDRESS)
    decide(backup.parent, lambda _: "keep" if options else "erase")
    assert select(backup, ADDRESS, *options).returncode == 0
    [segment] = (backup / "segments").iterdir()
    with segment.open("r+b") as file:
        file.truncate(segment.stat().st_size - 10)
    assert_refused(select(backup, ADDRESS, *options), "the search is incomplete")


@pytest.mark.parametrize(
    ("replog", "reason"),
    [
        ("./missing", "No such file"),
        ("sh -c 'head -n 1 found.jsonl; kill -9 $$'", "the search is incomplete"),
        ("sh -c 'head -c 20 found.jsonl'", "other than entries"),
    ],
    ids=["missing", "killed", "cut-off"],
)
def test_no_id_is_printed_if_replog_does_not_finish(backup, replog, reason):
    select(backup, ADDRESS)
    decide(backup.parent, keeping())
    result = run_script(backup.parent, f"--replog={replog}", backup, "review.txt", ADDRESS)
    assert_refused(result, reason)


def test_search_without_a_match_is_not_a_success(backup):
    assert_refused(select(backup, "nobody"), "entries to erase: 0", code=3)


@pytest.mark.parametrize(
    "arguments",
    [
        ["", "review.txt", "ann"],
        ["backup", "", "ann"],
        ["backup", "review.txt", ""],
        ["backup", "review.txt", "ann", " "],
        ["backup", "review.txt", "ann "],
        ["backup", "review.txt"],
        ["--replog=", "backup", "review.txt", "ann"],
    ],
)
def test_empty_or_padded_argument_is_refused(tmp_path, arguments):
    assert_refused(run_script(tmp_path, *arguments), "argument", code=2)
    assert list(tmp_path.iterdir()) == []
