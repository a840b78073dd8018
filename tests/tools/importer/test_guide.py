"""The commands of docs/guides/import.md and docs/reference/import.md."""

import gzip
import re
import shlex
import subprocess
import sys

import psycopg
import pytest

from replog import Client
from tests.project.source import ROOT
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.documented_output import matches_documented
from tests.support.postgres import running_postgres
from tests.support.tools import needs

PAGES = "".join(
    (ROOT / "docs" / part / "import.md").read_text() for part in ("guides", "reference")
)
EXAMPLES = re.findall(r"```sh\n(.*?)```\n(?:```text\n(.*?)```)?", PAGES, re.DOTALL)


@pytest.fixture
def postgres():
    with running_postgres() as url:
        yield url


@pytest.fixture
def url(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        yield cluster.start_all().master.url


@pytest.fixture
def shell(url, tmp_path):
    def shell(script, code=0):
        function = f'replog() {{ {shlex.quote(sys.executable)} -m replog "$@"; }}'
        done = subprocess.run(
            ["sh", "-ec", f"{function}\n{script}"],
            cwd=tmp_path,
            env=clean_environment({"REPLOG_URL": url, "XDG_STATE_HOME": str(tmp_path)}),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return shell


def test_examples_print_what_the_guide_shows(shell, url, tmp_path):
    (tmp_path / "cloudtrail").mkdir()
    for day in (1, 2):
        content = gzip.compress(b'{"Records":[{"n":%d},{"n":%d}]}' % (2 * day, 2 * day + 1))
        (tmp_path / "cloudtrail" / f"{day}.json.gz").write_bytes(content)
    for script, documented in EXAMPLES:
        if "psql" not in script:
            output = shell(script)
            assert matches_documented(output, documented or "…"), output
    with Client(url) as client:
        messages = [entry.message for entry in client.read(topic="aws")]
    assert messages == [f'{{"n":{n}}}' for n in range(2, 6)]
    assert len(list(tmp_path.glob("replog/imports/*.db"))) == 1


@pytest.mark.slow
@needs("psql")
def test_postgres_exports_are_imported_unchanged_or_refused(shell, url, postgres):
    [example] = (script for script, _ in EXAMPLES if "psql" in script)
    psql = f'psql() {{ command psql -X {shlex.quote(postgres)} "$@"; }}\n'
    with psycopg.connect(postgres, autocommit=True) as database:
        database.execute(r"CREATE TABLE audit AS SELECT 1 AS id, E'It failed.\nTry again.' AS note")
        try:
            for query in ("(SELECT row_to_json(a) FROM audit a)", "audit"):
                assert "\\copy" in shell(
                    rf"{psql} psql -c '\copy {query} TO STDOUT' | replog import -", 2
                )
            assert "psql --csv" in shell(f"{psql} psql -c 'TABLE audit' | replog import -", 2)
            shell(psql + example)
            shell(rf"{psql} psql -c '\copy audit TO STDOUT CSV HEADER' | replog import -")
        finally:
            database.execute("DROP TABLE audit")
    with Client(url) as client:
        messages = [entry.message for entry in client.read()]
    assert messages == [
        r'{"id":1,"note":"It failed.\nTry again."}',
        r'{"id":"1","note":"It failed.\nTry again."}',
    ]
