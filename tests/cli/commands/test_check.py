"""`replog check` passes a valid history and names each violation."""

import gc
import json

import pytest

from replog.cli.commands.verify import FINDINGS_PER_KIND_MAX
from tests.cli.runner import invoke
from tests.tools.history.builder import HistoryBuilder


def check(*arguments, given=b""):
    return invoke("check", *arguments, stdin=given)


def valid_history():
    history = HistoryBuilder()
    history.append("a", "b", id=1)
    history.read("ab")
    history.disks("ab", "ab", "ab")
    return history


def history_with_lost_entries(entries=2):
    history = HistoryBuilder()
    for entry_id in range(1, entries + 1):
        history.append(f"{entry_id}", id=entry_id)
    history.disks("", "", "")
    return history


def write(path, history):
    path.write_bytes(b"".join(line + b"\n" for line in history.data()))
    return path


def test_valid_history_prints_one_line(tmp_path):
    path = write(tmp_path / "run.jsonl", valid_history())
    result = check(path)
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout == f"{path}\t1 append\t1 read\t3 disks\t2 entries\tok\n"
    assert gc.isenabled()


def test_violation_exits_7_and_names_the_line(tmp_path):
    paths = (
        write(tmp_path / "good.jsonl", valid_history()),
        write(tmp_path / "bad.jsonl", history_with_lost_entries()),
    )
    result = check(*paths)
    assert result.exit_code == 7
    assert [line.rpartition("\t")[2] for line in result.stdout.splitlines()] == [
        "ok",
        "FAILED: 2 lost",
    ]
    finding = "'1' was acknowledged with \"ok\" as id 1, but the log ends at 0"
    assert result.stderr.splitlines()[0] == f"    {paths[1]}: lost: line 2: {finding}"


def test_text_output_truncates_a_long_list_of_findings(tmp_path):
    path = write(tmp_path / "run.jsonl", history_with_lost_entries(FINDINGS_PER_KIND_MAX + 5))
    shown = check(path).stderr.splitlines()
    assert len(shown) == FINDINGS_PER_KIND_MAX + 1
    assert shown[-1] == f"    {path}: lost: and 5 more"
    assert len(json.loads(check(path, "--json").stdout)["findings"]) == FINDINGS_PER_KIND_MAX + 5


def test_json_is_an_object_for_each_history(tmp_path):
    paths = (
        write(tmp_path / "good.jsonl", valid_history()),
        write(tmp_path / "bad.jsonl", history_with_lost_entries(1)),
    )
    result = check(*paths, "--json")
    assert result.exit_code == 7
    first, second = map(json.loads, result.stdout.splitlines())
    assert first == {
        "history": str(paths[0]), "ok": True, "appends": 1, "reads": 1, "disks": 3, "faults": 0,
        "entries": 2, "findings": [],
    }  # fmt: skip
    assert second["ok"] is False
    text = "'1' was acknowledged with \"ok\" as id 1, but the log ends at 0"
    assert second["findings"] == [{"kind": "lost", "line": 2, "text": text}]
    assert json.loads(check(*paths, "-o", "json").stdout) == [first, second]


def test_standard_input_is_read():
    result = check("-", given=b"\n".join(valid_history().data()))
    assert (result.exit_code, result.stdout.partition("\t")[0]) == (0, "-")


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "{path} cannot be read: No such file or directory"),
        (b"", "{path}: line 1: the `nodes` record is missing"),
        (b'{"op":"nodes","nodes":["a"]}\n[]\n', "{path}: line 2: "),
    ],
)
def test_invalid_history_exits_1(tmp_path, content, reason):
    path = tmp_path / "run.jsonl"
    if content is not None:
        path.write_bytes(content)
    result = check(path)
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.startswith("replog: " + reason.format(path=path))
