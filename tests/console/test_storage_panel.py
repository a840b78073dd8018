"""The disk usage, the retention and the backups in the console's Cluster view."""

import re
import shutil
from datetime import UTC, datetime, timedelta

import pytest

from replog import Client
from replog.http.routes.administration.cluster import ClusterView, NodeView, StorageView
from tests.cli.runner import invoke
from tests.console.page import Console, assert_accessible, assert_fits
from tests.support.cluster import ProcessCluster
from tests.support.old_log import OldLog
from tests.support.tools import needs

pytestmark = needs("chromium")

UNITS = {"B": 1, "KB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12, "PB": 1e15}


def test_single_node_shows_its_disk_paused_retention_and_backups(browser, tmp_path):
    options = ["--keep-age", "30d", "--keep-for", "backup:offsite"]
    with ProcessCluster(tmp_path, secondaries=0, master_options=options) as cluster:
        end = datetime.now(UTC) - timedelta(hours=1)
        OldLog(entries=100, segments=10, age=timedelta(days=100), end=end).write(
            cluster.master.data
        )
        url = cluster.start_all().urls[0]
        console = Console(browser, url)
        page = console.page
        page.clock.set_fixed_time("2001-01-01")  # Ages do not depend on the browser's clock.
        console.wait_for_text("#storage", "None is tracked")
        console.wait_for_text(
            "#retention",
            "^Entries older than 30 days are deleted, once processed by backup:offsite.$",
        )
        console.wait_for_text("#retention-pause", "^Paused: .*backup:offsite, which does not exist")
        sizes = re.findall(r"([\d.]+) (\w?B)", console.wait_for_text("#disks", "free"))
        segments = sum(file.stat().st_size for file in cluster.master.segment_files())
        assert [float(number) * UNITS[unit] for number, unit in sizes] == pytest.approx(
            [segments, shutil.disk_usage(tmp_path).free], rel=0.2
        )
        for selector in ("#arcs", "#latencies", "#concern"):
            assert page.is_hidden(selector), selector

        with Client(url) as client:
            client.set_consumer("backup:tape", 1)
            client.set_consumer("indexer", 1)
            client.set_consumer("backup:weekly", 95)
        console.wait_for_text(
            "#backups .warning", "weekly lacks 6 entries, the oldest stored 5 days ago"
        )
        result = invoke("backup", tmp_path / "copy", "--track", "offsite", "--url", url)
        assert result.exit_code == 0, result.output
        console.wait_for_text("#backups", "offsite has every entry")
        console.wait_for_text("#retention-pause", "^Paused: it waits for the consumer backup:tape")
        result = invoke("trim", "--to", "71", "--yes", "--url", url)
        assert result.exit_code == 0, result.output
        console.wait_for_text("#backups .failure", "^tape lacks entries 1 to 70, which have been")
        console.wait_for_text("#retention-pause", "^$")
        page.click("#consumers-link")
        console.wait_for_text(".consumer", "indexer\\s+Offset 0. Entries 1 to 70 were deleted")
        console.close()


@pytest.mark.slow
def test_full_older_and_unreachable_nodes_are_named_and_fit_a_phone(browser, tmp_path):
    def node(number, **fields):
        url = f"https://{'node' * 20}{number}.example.org"
        return NodeView(url, **{"is_up": True, "role": "secondary", "last_id": 0, **fields})

    kept = "every entry is kept"
    view = ClusterView(
        (
            node(1, role="master"),  # An older release reports no storage.
            node(2, is_self=True, storage=StorageView(1_234_000_000, 999_900_000_000, kept)),
            node(3, status="disk-full", storage=StorageView(17_000_000, 4096, kept)),
            node(4, is_up=False),
        ),
        rights=("monitor",),
    )
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        console = Console(browser, cluster.start_all().urls[0], cluster_view=lambda: view)
        console.wait_for_text("#disks", "free")
        assert console.page.locator("#disks span").all_inner_texts() == [
            *("not reported", ""),
            *("log 1.2 GB", "1.0 TB free"),
            *("log 17 MB", "disk full"),
            *("unknown", ""),
        ]
        console.wait_for_text("#retention", r"^Every entry is kept \(as set on \S+2")
        assert console.page.is_visible("#arcs")
        assert_fits(console.page, 360)
        assert_accessible(console.page, "light")
        console.close()
