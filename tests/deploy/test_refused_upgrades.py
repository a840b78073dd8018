"""A node that refuses the settings of 1.13.0 names the cure, and changes nothing on disk."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from replog.testing import free_ports
from tests.support.cluster import call, clean_environment, responds
from tests.support.launching import SOURCE
from tests.support.prerequisites import NAMESPACES
from tests.support.previous_release import extract_previous_release
from tests.support.skips import require
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.slow


class Site:
    """A single node that starts from a configuration file, with either release.

    Attributes:
        variables: The node's environment variables.
        working_directory: Where the node is started.
    """

    def __init__(self, directory: Path) -> None:
        self.previous = extract_previous_release("1.13.0")
        self.root = directory / "site"
        self.config = self.root / "etc/node.toml"
        self.config.parent.mkdir(parents=True)
        self.variables: dict[str, str] = {}
        self.working_directory = self.root
        self._log = directory / "node.log"
        self._port = free_ports(1)[0]
        self._messages: list[str] = []

    def configure(self, **settings: str | None) -> None:
        """Write the file. `data_dir` is absolute unless it is given, and None omits a setting."""
        defaults = {"role": "master", "port": self._port, "data_dir": self.root / "data"}
        lines = [f'{name} = "{value}"\n' for name, value in (defaults | settings).items() if value]
        self.config.write_text("".join(lines))

    def assert_continues(self, source: Path, *flags: str) -> None:
        """Run the node, append an entry, and assert that the log has all entries so far."""
        self._messages.append(f"entry {len(self._messages) + 1}")
        with self._running(source, flags) as url:  # The client would refuse a node of 1.13.0.
            body = json.dumps({"message": self._messages[-1]})
            call("POST", f"{url}/logs", body=body).raise_for_status()
            entries = call("GET", f"{url}/logs").json()
        assert [entry["message"] for entry in entries] == self._messages

    def refusal(self, *, prefix: Sequence[str] = ()) -> str:
        """Start this release, assert that it exits and changes no file, and return its error."""
        before = self._files()
        done = subprocess.run(
            [*prefix, *self._command()],
            cwd=self.working_directory,
            env=self._environment(SOURCE),
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )
        assert done.returncode == 1, done.stderr
        assert self._files() == before
        return done.stderr.splitlines()[-1]

    @contextmanager
    def _running(self, source: Path, flags: Sequence[str]) -> Iterator[str]:
        url = f"http://127.0.0.1:{self._port}"
        with self._log.open("w") as log:
            node = subprocess.Popen(
                [*self._command(), *flags],
                cwd=self.working_directory,
                env=self._environment(source),
                stdout=log,
                stderr=log,
            )
        try:
            wait_until(lambda: responds(f"{url}/readyz"), "it runs", explain=self._log.read_text)
            yield url
        finally:
            node.terminate()
            node.wait(DEADLINE_S)

    def _command(self) -> list[str]:
        return [sys.executable, "-m", "replog", "serve", "--config", str(self.config)]

    def _environment(self, source: Path) -> Mapping[str, str]:
        return clean_environment(self.variables | {"PYTHONPATH": str(source)})

    def _files(self) -> dict[Path, tuple[int, int]]:
        paths = [self.root, *self.root.rglob("*")]
        return {path: (path.stat().st_ctime_ns, path.stat().st_size) for path in paths}


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize(
    ("setting", "refused", "advice", "corrected"),
    [
        ("keep_age", "180m", "with the unit s, h, d, w or y", "3h"),
        ("keep_bytes", "500", "a size with its unit", "500MB"),
        ("tls_key", "key.pem", "Set both, or neither", None),
    ],
)
def test_refused_value_is_named_and_its_correction_suits_both_releases(
    site, setting, refused, advice, corrected
):
    site.configure(**{setting: refused})
    site.assert_continues(site.previous)

    error = site.refusal()
    assert f"{site.config}: {setting} " in error
    assert advice in error
    site.assert_continues(site.previous)

    site.configure(**{setting: corrected})
    site.assert_continues(site.previous)
    site.assert_continues(SOURCE)


def test_open_node_is_told_to_set_tokens(site):
    """Only the refused start uses the file's `host`, in a network that nobody else can reach."""
    require(NAMESPACES)
    on_loopback = ("--host", "127.0.0.1")
    site.configure(host="0.0.0.0")
    site.assert_continues(site.previous, *on_loopback)

    error = site.refusal(prefix=("unshare", "--net"))
    assert "would listen on 0.0.0.0 without tokens. Set tokens" in error
    site.assert_continues(site.previous, *on_loopback)


@pytest.mark.parametrize("is_variable", [False, True], ids=["file", "variable"])
def test_relative_data_dir_is_refused_only_where_it_holds_no_log(site, is_variable):
    site.configure(data_dir=None if is_variable else "data")
    if is_variable:
        site.variables["REPLOG_DATA_DIR"] = "data"
    site.assert_continues(site.previous)

    site.working_directory = site.root / "elsewhere"
    site.working_directory.mkdir()
    assert "Set data_dir or REPLOG_DATA_DIR to the absolute path" in site.refusal()

    site.working_directory = site.root
    site.assert_continues(site.previous)
    site.assert_continues(SOURCE)


def test_relative_data_dir_is_refused_if_it_can_mean_two_logs(site):
    site.configure(data_dir="data")
    site.assert_continues(site.previous)
    (site.config.parent / "data/segments").mkdir(parents=True)

    assert "Set data_dir to the absolute path of the current one" in site.refusal()
    site.assert_continues(site.previous)

    site.configure()
    site.assert_continues(SOURCE)
