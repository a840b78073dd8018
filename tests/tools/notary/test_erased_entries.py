"""An erasure keeps the proofs of other entries valid, and is visible to the notary and auditors."""

import json
import re
import runpy
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from replog import Client
from replog.storage.format.lines import parse_time
from replog.tools.backup import erasure
from replog.tools.notary.merkle import PLACEHOLDER_LEAF
from tests.cli.runner import invoke
from tests.http.schema_check import api_schemas, schema_violations
from tests.support.cluster import MASTER, ProcessCluster, call
from tests.support.previous_release import RELEASE_COMMITS, extract_previous_release
from tests.support.waiting import wait_until


@dataclass(frozen=True)
class ErasedLog:
    """A running node whose entries 3, 4 and 6 of 8 were erased after they were signed.

    Attributes:
        directory: has the notary from before the erasure, and its export `earlier`.
        times: the time of each entry, by id.
    """

    url: str
    directory: Path
    key: str
    times: dict[int, str]


def sign(notary, url, *options):
    return invoke("notary", notary, "--url", url, "--once", *options)


def erase(cluster, *options):
    data, old = cluster.master.data, cluster.master.data.with_name("old")
    cluster.stop(MASTER)
    shutil.rmtree(old, ignore_errors=True)
    result = invoke("erase", data.rename(old), data, *options)
    assert result.exit_code == 0, result.output
    cluster.start_all()


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    directory = tmp_path_factory.mktemp("erased")
    with ProcessCluster(directory, secondaries=0).start_all() as cluster:
        url, notary = cluster.urls[0], directory / "notary"

        def times():
            entries = cluster.request(MASTER, "GET", "/logs?with=time").json()
            return {entry["id"]: entry["time"] for entry in entries}

        with Client(url) as client:
            for number in range(1, 9):
                client.append(f"text {number}", topic="user" if number in {4, 6} else "orders")
                next_s = (parse_time(times()[number].encode()) + 1) / 1000
                wait_until(lambda next_s=next_s: time.time() > next_s, "the next millisecond")
        key = sign(notary, url).stdout.split()[-1]
        invoke("export", directory / "earlier", "--notary", notary, "--url", url)
        erase(cluster, "--id", 3, "--topic", "user")
        yield ErasedLog(url, directory, key, times())


@pytest.fixture
def notary(log, tmp_path):
    return shutil.copytree(log.directory / "notary", tmp_path / "notary")


def export(log, path, *options):
    return invoke("export", path, "--notary", log.directory / "notary", "--url", log.url, *options)


def test_notary_lists_all_erased_ids_and_stops_until_they_are_accepted(log, notary):
    checkpoint = (notary / "checkpoint").read_text()

    for _ in range(2):
        result = sign(notary, log.url)
        assert (result.exit_code, "erased entries 3 to 4, 6." in result.stderr) == (7, True)
    assert (notary / "checkpoint").read_text() == checkpoint

    result = sign(notary, log.url, "--accept-erased")
    assert (result.exit_code, "erasure of entries 3 to 4, 6" in result.stderr) == (0, True)
    assert (notary / "checkpoint").read_text().split()[:3] == checkpoint.split()[:3]

    shutil.rmtree(notary / "tile")
    (notary / "place").unlink()
    assert sign(notary, log.url).exit_code == 0


@pytest.mark.slow
def test_lost_tiles_or_a_new_notary_do_not_replace_the_consent(log, notary, tmp_path):
    shutil.rmtree(notary / "tile")
    (notary / "erased").write_bytes(b"\xff")

    assert [sign(path, log.url).exit_code for path in (notary, tmp_path / "new")] == [7, 7]


@pytest.mark.slow
def test_erased_entry_cannot_be_proved(log, notary):
    result = invoke("prove", 3, "--notary", notary, "--url", log.url)

    assert (result.exit_code, result.stderr) == (1, "replog: entry 3 was erased\n")


@pytest.mark.slow
def test_erased_leaf_matches_the_openapi_schema(log):
    leaf, schemas = call("GET", f"{log.url}/logs/3?with=leaf").json(), api_schemas()

    assert [*leaf] == ["id", "erased"]
    assert not schema_violations(leaf, schemas["ErasedLeaf"], schemas)
    for path in ("/logs/2?with=leaf", "/logs/3"):
        entry = call("GET", log.url + path).json()
        assert not schema_violations(entry, schemas["Entry"], schemas)


@pytest.mark.slow
def test_search_finds_the_placeholder_and_not_the_text(log):
    def found(text):
        return [entry["id"] for entry in call("GET", f"{log.url}/logs?contains={text}").json()]

    assert (found("text"), found("erased")) == ([1, 2, 5, 7, 8], [3, 4, 6])


@pytest.mark.parametrize(
    ("entry_id", "ids", "erased"),
    [(5, [2, 5, 7], "entries 3 to 4, 6 were"), (2, [1, 2, 5], "entries 3 to 4 were")],
)
def test_export_extends_to_intact_entries_and_names_the_erased_ones(
    log, tmp_path, entry_id, ids, erased
):
    path = tmp_path / "export"

    result = export(log, path, "--since", log.times[entry_id], "--until", log.times[entry_id + 1])

    lines = map(json.loads, (path / "entries.jsonl").read_text().splitlines())
    assert [line["id"] for line in lines if "id" in line] == ids
    assert f"{erased} erased" in result.stderr
    assert f"{erased} erased" in (path / "README.txt").read_text()
    assert invoke("verify", path, "--key", log.key).exit_code == 0


@pytest.mark.slow
def test_export_of_an_erased_topic_fails_and_names_the_entries(log, tmp_path):
    result = export(log, tmp_path / "export", "--topic", "user")

    assert (result.exit_code, "entries 4, 6 were erased" in result.stderr) == (1, True)


@pytest.mark.parametrize("option", ["--topic=orders", "--where=a!=b"])
def test_filtered_export_discloses_no_entry_next_to_the_period(log, tmp_path, option):
    period = ["--since", log.times[7], "--until", log.times[8]]

    result = export(log, tmp_path / "export", *period, option)

    assert result.stderr.endswith("has 1 entry, with ids from 7 to 7\n"), result.output
    assert "outside the period" not in (tmp_path / "export/README.txt").read_text()


@pytest.mark.parametrize(
    ("bounds", "outside"),
    [
        ({}, []),
        ({"--since": 8}, ["7"]),
        ({"--until": 2}, ["2"]),
        ({"--since": 5, "--until": 6}, ["2", "7"]),
        ({"--since": 3, "--until": 5}, ["2", "5"]),
    ],
)
def test_readme_names_exactly_the_entries_outside_the_period(log, tmp_path, bounds, outside):
    period = [f"{option}={log.times[entry_id]}" for option, entry_id in bounds.items()]

    export(log, tmp_path / "export", *period)

    readme = (tmp_path / "export/README.txt").read_text()
    assert re.findall(r"Entry (\d+) is outside the period", readme) == outside


def test_export_by_condition_names_the_erased_entries_that_may_have_matched(log, tmp_path):
    result = export(log, tmp_path / "export", "--where", "erased!=true")

    assert (result.exit_code, "entries 3 to 4, 6 were erased" in result.stderr) == (0, True)


@pytest.mark.slow
@pytest.mark.parametrize("version", RELEASE_COMMITS)
def test_released_verifier_accepts_exports_from_before_and_after(log, tmp_path, version):
    [script] = extract_previous_release(version).glob("replog/**/notary/verify.py")
    verifier = runpy.run_path(script)
    assert export(log, tmp_path / "later").exit_code == 0

    for path, hidden in ((log.directory / "earlier", 0), (tmp_path / "later", 3)):
        code, report = verifier["main"](log.key, str(path))
        assert (code, f"1 to 8, of which {hidden} appear" in report) == (0, True), report


@pytest.mark.slow
def test_consent_covers_neither_a_later_erasure_nor_a_changed_entry(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0).start_all() as cluster:
        url, notary = cluster.urls[0], tmp_path / "notary"
        with Client(url) as client:
            client.append_many(["a", "b", "c"])
        assert sign(notary, url).exit_code == 0
        erase(cluster, "--id", 1)
        assert sign(notary, url, "--accept-erased").exit_code == 0
        erase(cluster, "--id", 2)
        result = sign(notary, url)
        assert (result.exit_code, "erased entry 2." in result.stderr) == (7, True)

        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(erasure, "ERASED_MESSAGE", b'"refund approved"')
            erase(cluster, "--id", 3)
        result = sign(notary, url, "--accept-erased")
        assert (result.exit_code, "entry 3 is not the one" in result.stderr) == (7, True)
        assert json.loads((notary / "erased").read_text()) == [1]

        erase(cluster, "--id", 3)  # Erasing the forged entry must not restore its signed hash.
        assert sign(notary, url, "--accept-erased").exit_code == 7
        assert invoke("prove", 3, "--notary", notary, "--url", url).exit_code == 7
        assert invoke("export", tmp_path / "all", "--notary", notary, "--url", url).exit_code == 7


@pytest.mark.slow
def test_notary_refuses_an_erased_entry_with_the_hash_that_matches_any_entry(tmp_path, monkeypatch):
    with ProcessCluster(tmp_path, secondaries=0).start_all() as cluster:
        url = cluster.urls[0]
        with Client(url) as client:
            client.append("not signed yet")
        monkeypatch.setattr(erasure, "leaf_hashes", lambda *_: [PLACEHOLDER_LEAF])
        erase(cluster, "--id", 1)

        result = sign(tmp_path / "notary", url, "--accept-erased")

    assert (result.exit_code, "entry 1 has a forged hash" in result.stderr) == (7, True)


@pytest.mark.slow
def test_notary_and_export_show_their_progress(log, tmp_path, monkeypatch):
    shown = []
    monkeypatch.setattr(
        "replog.common.printing.ProgressLine.show", lambda _, text: shown.append(text())
    )
    assert sign(tmp_path / "new", log.url, "--accept-erased").exit_code == 0
    assert shown[-1].startswith("entry ")
    last = shown.pop()
    shown.clear()
    result = invoke("export", tmp_path / "all", "--notary", tmp_path / "new", "--url", log.url)
    assert (result.exit_code, shown[0].split()[1], shown[-1]) == (0, "1", last)
