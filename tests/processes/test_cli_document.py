"""The examples of the command reference print the output that it shows."""

import re
import shlex

from tests.cli.runner import invoke
from tests.project.source import ROOT
from tests.support.cluster import ProcessCluster
from tests.support.documented_output import matches_documented
from tests.support.waiting import wait_until

EXAMPLE = re.compile(r"((?:^    replog .*\n)+)\n```text\n((?s:.*?))```", re.MULTILINE)
TIMINGS = re.compile(r"(?:[ \t]+(?:LATENCY|[\d.]+ m?s|-))+$", re.MULTILINE)
"""The last cells of a row of `replog status`, whose number and values vary."""


def test_examples_print_the_documented_output(tmp_path):
    examples = EXAMPLE.findall((ROOT / "docs/reference/cli.md").read_text())
    assert examples
    with ProcessCluster(tmp_path, failover=True) as cluster:
        for node in cluster.node.values():
            node.options += ("--election-timeout", "30")
        cluster.start_all().wait_voting()

        def run(line):
            result = invoke(*shlex.split(line)[1:], "--url", cluster.master.url)
            assert result.exit_code == 0, result.output
            output = result.output.replace(f" --url {cluster.master.url}", "")
            for port, url in enumerate(cluster.urls, 8000):
                output = output.replace(url, f"http://127.0.0.1:{port}")
            return TIMINGS.sub("", output)

        def check(commands, documented):
            def output():
                return "".join(map(run, commands.splitlines()))

            # A secondary may not have learned of the last commit yet.
            wait_until(lambda: matches_documented(output(), documented), commands, explain=output)

        run("replog append paid --topic order-17")
        run("""replog append '{"user":{"id":42},"action":"refund"}' --topic order-18 -w all""")
        for commands, documented in examples:
            check(commands, TIMINGS.sub("", documented))
