"""Planned restarts log no warnings."""

import re

from tests.drills.cluster import DeployedCluster
from tests.drills.machines import NODE_SERVICE
from tests.drills.manual import Procedure, deployment_settings
from tests.support.waiting import scaled, wait_until


def test_setting_retention_with_a_rolling_restart_logs_no_warning(tmp_path):
    cluster = DeployedCluster(tmp_path)
    for machine in cluster.machines:  # A stall of a busy test machine must not cause a warning.
        machine.settings["REPLOG_ELECTION_TIMEOUT"] = str(scaled(5))
        machine.settings["PATCHES"] = "patient_token_exchange"
    with cluster.site:
        cluster.deploy([cluster.c, cluster.b, cluster.a])
        cluster.workstation.run("replog append first\nreplog consumers set backup:offsite --from 1")
        journals = [machine.systemd.journal(NODE_SERVICE) for machine in cluster.nodes]
        starts = {journal: len(journal.read_text()) for journal in journals}

        def logged():
            return "".join(journal.read_text()[start:] for journal, start in starts.items())

        steps = Procedure("maintenance.md", "Restart a node", cluster.workstation)
        for machine in cluster.nodes:
            machine.config.write_text(machine.config.read_text() + deployment_settings("offsite"))
            steps.run(1, on=machine)
            steps.run(2, on=machine)
            wait_until(lambda: "retention is paused" in logged(), "retention pauses")
            wait_until(lambda: "use one value" in logged(), "the nodes compare their settings")
        assert "stepped down as master" in logged()
        assert re.findall(r".* (?:WARNING|ERROR) .*", logged()) == []
