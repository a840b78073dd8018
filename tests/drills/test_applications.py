"""The examples `shop` and `wallets` under faults: each change has one effect, in its sequence."""

import random
import signal
from functools import partial

import psycopg
import pytest

from tests.drills.applications import SUBJECTS, Shop, Wallets
from tests.drills.cluster import DeployedCluster
from tests.drills.machines import NODE_SERVICE
from tests.support.postgres import PostgresServer
from tests.support.variants import repeat
from tests.support.waiting import DEADLINE_S, STARTUP_DEADLINE_S, wait_until

CONSUMER = "shop-warehouse"


class ApplicationDrill:
    """Injects faults. Where a spare exists, the applications must work before the repair."""

    def __init__(self, directory, database, *, failover=True):
        self.has_failover = failover
        self.cluster = DeployedCluster(directory)
        self.database = database
        self.shop = Shop(self.cluster, database.url)
        self.wallets = Wallets(self.cluster)
        self.rng = random.Random(1)

    def run(self, rounds=1):
        faults = [
            self.close_database_connections,
            self.fail_over_to_lagging_database,
            self.republish_events,
            self.kill_master,
            self.freeze_master,
            self.kill_relay_and_consumer,
            self.kill_web_servers,
            self.restart_programs,
        ]
        with self.cluster.site:
            self.deploy()
            with self.shop.running(), self.wallets.running():
                self.wait_working(STARTUP_DEADLINE_S)
                for _ in range(rounds):
                    for fault in faults:
                        self.inject(fault)
                    self.rng.shuffle(faults)

    def deploy(self):
        def fix_master(machine):
            machine.config.write_text(machine.config.read_text().replace('"new"', '"off"'))

        machines = [self.cluster.c, self.cluster.b, self.cluster.a]
        if not self.has_failover:
            for machine in machines:
                machine.systemd.before_next_start = partial(fix_master, machine)
        self.cluster.deploy(machines)

    def inject(self, fault):
        try:
            fault()
            self.cluster.wait_caught_up()
            self.wait_working()
        except AssertionError as error:
            error.add_note(f"The fault was {fault.__name__}.\n{self.cluster.explain()}")
            raise

    def wait_working(self, deadline_s=DEADLINE_S):
        self.shop.wait_working(deadline_s)
        self.wallets.wait_working(deadline_s)

    def wait_without_master(self):
        if self.has_failover:
            self.wait_working()
        else:
            tenth_row = "SELECT id FROM replog_outbox OFFSET 9 LIMIT 1"
            wait_until(partial(self.shop.query, tenth_row), "the shop accepts changes meanwhile")

    def find_active_consumer(self):
        with self.cluster.client() as client:
            holder = {state.name: state.holder for state in client.consumers()}[CONSUMER] or ""
        return next((one for one in self.shop.consumers if f":{one.process.pid}-" in holder), None)

    # --- faults -----------------------------------------------------------------------------

    def close_database_connections(self):
        closed = self.shop.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        assert len(closed) >= 3, "a web worker, a relay and a consumer must have been connected"

    def fail_over_to_lagging_database(self):
        """Lose the consumers' last transactions, but none of the publisher's."""
        shop, order = self.shop, SUBJECTS[0]

        def applied_versions():
            return shop.reserved_version(order), shop.billed_version(order)

        with shop.between_bursts:
            with psycopg.connect(self.database.url) as connection:
                connection.execute("LOCK TABLE warehouse_inboxevent")
                payment_version = shop.change(order, 1) + 1
                # A row that the relay sent again could repair the loss by chance.
                wait_until(lambda: not shop.query("SELECT FROM replog_outbox"), "all is relayed")
                self.database.copy_to_standby()
            wait_until(lambda: min(applied_versions()) >= payment_version, "both have applied it")
            # The warehouse counts the payment too. If the crash interrupted that, its retry could
            # repair the loss before the assertion.
            counted = "SELECT FROM warehouse_reservation WHERE order_id = %s AND version = %s"
            wait_until(partial(shop.query, counted, order, payment_version), "it is counted")
            self.database.fail_over()
            assert max(applied_versions()) < payment_version, "both must have lost a transaction"

    def republish_events(self):
        """Deliver duplicates for certain. A crash does that only if it comes at the right time."""
        self.shop.project.manage("republish_events")
        self.shop.wait_working(4 * DEADLINE_S)  # A late round repeats thousands of events.

    def kill_master(self):
        master = self.cluster.master()
        master.crash_node()
        self.wait_without_master()
        master.run("systemctl start replog")

    def freeze_master(self):
        node = self.cluster.master().systemd.runs[NODE_SERVICE][-1].process
        node.send(signal.SIGSTOP)
        self.wait_without_master()
        node.send(signal.SIGCONT)

    def kill_relay_and_consumer(self):
        consumer = wait_until(self.find_active_consumer, "a consumer holds the lease")
        victims = [self.rng.choice(self.shop.relays), consumer]
        for daemon in victims:
            daemon.kill()
        self.wait_working()
        for daemon in victims:
            daemon.start()

    def kill_web_servers(self):
        for application in (self.shop, self.wallets):
            application.daemons[0].kill()
            application.daemons[0].start()
        self.wait_working(STARTUP_DEADLINE_S)

    def restart_programs(self):
        for daemon in (*self.shop.daemons, *self.wallets.daemons):
            assert daemon.process.poll() is None, f"{daemon.name} has exited"
            # A program that is still starting has no handler for the signal yet.
            assert daemon.stop() in {0, 128 + signal.SIGTERM, -signal.SIGTERM}, daemon.name
            daemon.start()
        self.wait_working(STARTUP_DEADLINE_S)


@pytest.fixture
def database():
    with PostgresServer() as server:
        yield server


@pytest.mark.parametrize(
    ("failover", "rounds"),
    [
        pytest.param(True, 1, id="short"),
        repeat(True, 8, name="long"),
        repeat(False, 1, name="fixed-master"),
    ],
)
def test_each_change_has_one_effect_in_order_through_faults(tmp_path, database, failover, rounds):
    ApplicationDrill(tmp_path, database, failover=failover).run(rounds)


# Each of these maps a file of the shop to a piece of code and its replacement.
ROW_LOCK = {"orders/models.py": (".select_for_update()", "")}
INBOX = {"warehouse/inbox.py": ("if is_new:", "if True:")}
VERSION_CHECK = {"warehouse/models.py": ("raise ReusedVersionError", "")}
PLAIN_CONSUME = """(lambda name, handle, transaction, **options: client.consume(
    name, lambda entry: (close_old_connections(), transaction(handle)(entry)), tries=None, **options
))("""
CHECKPOINT = {"warehouse/inbox.py": ("client.consume_exactly_once(", PLAIN_CONSUME)}


@pytest.mark.parametrize(
    ("guards", "failure"),
    [
        repeat(ROW_LOCK, "changes overlapped", name="row-lock"),
        repeat(INBOX, "payments differ", name="inbox"),
        repeat(INBOX | VERSION_CHECK, "(effects|payments) differ", name="inbox-and-version-check"),
        repeat(CHECKPOINT, "(?s)payments differ.*lagging_database", name="checkpoint"),
    ],
)
def test_drill_fails_if_the_shop_lacks_a_guard(tmp_path, database, guards, failure):
    drill = ApplicationDrill(tmp_path, database)
    for file, (guard, replacement) in guards.items():
        source = drill.shop.project.directory / file
        assert guard in source.read_text()
        source.write_text(source.read_text().replace(guard, replacement))
    with pytest.raises(AssertionError, match=failure):
        drill.run()
