"""The alerts fire when they should, and each carries its remedy."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.project.source import ROOT
from tests.support.tools import needs

RULES = ROOT / "src/replog/deploy/alerts.yaml"
ALERTS = re.findall(r"- alert: (\w+)", RULES.read_text())


class SuiteLoader(yaml.SafeLoader):
    """Keeps integers as text, because promtool's series `0x30` is not a hexadecimal number."""


SuiteLoader.add_constructor("tag:yaml.org,2002:int", SuiteLoader.construct_scalar)


@pytest.fixture(scope="module")
def suite():
    return yaml.load(Path(__file__).with_name("alerts.yaml").read_text(), SuiteLoader)


def promtool(*arguments):
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def expect_descriptions(case, rules):
    """The cases list only the summaries. Prometheus must deliver each description unchanged."""
    descriptions = {rule["alert"]: rule["annotations"]["description"] for rule in rules}
    for check in case["alert_rule_test"]:
        for alert in check.get("exp_alerts", ()):
            alert["exp_annotations"]["description"] = descriptions[check["alertname"]]


@needs("promtool")
def test_alert_rules_pass_their_promtool_tests(suite, tmp_path):
    """Each case gets only the rules that it checks. Evaluating the others would take seconds."""
    promtool("check", "rules", RULES)
    [group] = yaml.safe_load(RULES.read_text())["groups"]
    files = []
    for number, case in enumerate(suite["tests"]):
        checked = {check["alertname"] for check in case["alert_rule_test"]}
        rules = [rule for rule in group["rules"] if rule["alert"] in checked]
        expect_descriptions(case, rules)
        rule_file, case_file = (tmp_path / f"{name}-{number}.yaml" for name in ("rules", "case"))
        rule_file.write_text(json.dumps({"groups": [group | {"rules": rules}]}))
        case_file.write_text(json.dumps(suite | {"rule_files": [rule_file.name], "tests": [case]}))
        files.append(case_file)
    promtool("test", "rules", *files)


@needs("promtool")
def test_healthy_single_node_with_a_backup_and_a_notary_raises_no_alert(tmp_path):
    """The node is busy for 20 minutes, misses one scrape while it restarts, and is then idle."""
    node = {
        "up": "1x20 0 1x40",
        "replog_is_master": "1x20 stale 1x40",
        "replog_ready": "1x20 stale 1x40",
        "replog_committed_id": "5+10x20 stale 205x40",
        "replog_disk_free_bytes": "1e10-1000x20 stale 9999980000x40",
    }
    series = {f'{name}{{job="replog"}}': values for name, values in node.items()} | {
        'replog_consumer_lag_entries{job="replog",consumer="backup:offsite"}': "2x20 stale 0x40",
        'up{job="backup"}': "1x62",
        'replog_backup_last_success_timestamp_seconds{job="backup"}': "0+60x20 1200 1320+60x40",
        'up{job="notary"}': "1x62",
        'replog_notary_up{job="notary"}': "1x20 0 1x40",
    }
    query = 'count_over_time(ALERTS{alertstate="firing"}[1h])'
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "1h", "exp_samples": []}],
    }
    (tmp_path / "rules.yaml").write_text(RULES.read_text())
    (tmp_path / "case.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [case]}))
    promtool("test", "rules", tmp_path / "case.yaml")


def test_each_alert_is_shown_to_fire_at_the_default_intervals_of_prometheus(suite):
    assert {suite["evaluation_interval"], *(case["interval"] for case in suite["tests"])} == {"1m"}
    checks = [check for case in suite["tests"] for check in case["alert_rule_test"]]
    assert {check["alertname"] for check in checks if "exp_alerts" in check} == set(ALERTS)


@needs("promtool")
def test_dashboard_filters_by_cluster_even_when_all_nodes_are_down(tmp_path):
    """The queries must tolerate extra target labels, such as `pod`."""
    panels = json.loads((ROOT / "src/replog/deploy/dashboard.json").read_text())["panels"]
    queries = {panel["title"]: panel["targets"][0]["expr"] for panel in panels}
    metrics = {"up": 1, "replog_is_master": 1, "replog_committed_id": 7}
    series = [
        {"series": f'{name}{{job="replog",cluster="{cluster}",pod="{pod}"}}', "values": str(value)}
        for name, value in metrics.items()
        for cluster, pod in (("one", "a"), ("two", "b"), ("two", "c"))
    ]

    def case(title, cluster, *values):
        expr = queries[title].replace("$job", "replog").replace("$cluster", cluster)
        samples = [{"labels": "{}", "value": value} for value in values]
        return {"expr": f"sum({expr})", "eval_time": "0m", "exp_samples": samples}

    tests = [
        case("Reachable nodes", "two", 2),
        case("Reachable nodes", ".*", 3),
        case("Reachable nodes", "gone", 0),
        case("Master", "one", 1),
        case("Last committed entry", "two", 7),
        case("Last committed entry", "gone"),
    ]
    path = tmp_path / "dashboard.json"  # which is YAML, too
    path.write_text(json.dumps({"tests": [{"input_series": series, "promql_expr_test": tests}]}))
    promtool("test", "rules", path)
    for title, expr in queries.items():
        assert expr.count("$job") == expr.count("$cluster") > 0, title


def test_each_alert_has_a_paragraph_that_says_what_to_do():
    operations = (ROOT / "docs/operations/monitoring.md").read_text()
    assert len(ALERTS) == 16
    assert re.findall(r"^### (Replog\w+)$", operations, re.MULTILINE) == ALERTS
