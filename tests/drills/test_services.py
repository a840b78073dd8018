"""The services of docs/operations/services.md with three nodes, and on a machine without one."""

import shutil
from contextlib import ExitStack

from replog.testing import free_ports
from tests.deploy.shop import Shop, steps
from tests.drills.cluster import DeployedCluster
from tests.drills.manual import Procedure
from tests.support.waiting import wait_until


def add_relay_on_d(cluster, shop):
    script = steps("operations/services.md", "On a machine without a node")[1]
    script = script.replace("postgresql://app@db/shop", "DATABASE --metrics-port PORT")
    cluster.workstation.run(script, DATABASE=shop.database_url, PORT=free_ports(1))


def add_mailer(machine):
    """Return the file to which the consumer's command writes its messages."""
    machine.run("mkdir /opt/shop /var/lib/shop; touch /var/lib/shop/sent")
    program = machine.path("/opt/shop/send-mail")
    program.write_text("#!/bin/sh\n" + machine.translate("awk 1 >>/var/lib/shop/sent\n"))
    program.chmod(0o755)
    script = steps("guides/consumers.md", "Run a consumer as a service")[1]
    machine.run(script.replace("--user shop", "--user nobody"))
    return machine.path("/var/lib/shop/sent")


def test_services_survive_a_failover_and_the_replacement_of_their_machine(tmp_path):
    cluster = DeployedCluster(tmp_path)
    workstation = cluster.workstation
    with ExitStack() as cleanup:
        cleanup.enter_context(cluster.site)
        cluster.deploy([cluster.a, cluster.b, cluster.c])
        machine = cluster.master()
        shop = Shop(machine, cleanup)
        add_relay_on_d(cluster, shop)
        sent_mail = add_mailer(machine)
        shop.add_webhook("crm")
        assert "User=nobody\n" in machine.systemd.show("replog-consumer@mailer.service")
        shop.deliver("placed")

        machine.crash_node()
        shop.deliver("paid")
        wait_until(lambda: "paid" in sent_mail.read_text(), "the command has run")

        shutil.copy(machine.path("/etc/replog/consumer-crm.env"), workstation.home)
        machine.destroy()
        replacement = Procedure("recovery.md", "Replace a lost machine", workstation)
        replacement.run(2, a=machine)
        replacement.run(3, on=machine)
        services = Procedure("recovery.md", "Bring back the services", workstation)
        services.run(1, a=machine, FILE="consumer-crm.env")
        shop.add_webhook("crm")
        rotate = "ssh root@d.example 'export $(cat); replog service rotate outbox'"
        workstation.run(f"replog tokens create outbox append | {rotate}")
        shop.deliver("shipped")
