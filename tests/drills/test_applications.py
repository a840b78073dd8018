"""The examples `shop` and `wallets` under faults: each change has one effect, in its sequence."""

import random
import signal
from functools import partial

import pytest

from tests.drills.applications import Shop, Wallets
from tests.drills.cluster import DeployedCluster
from tests.drills.machines import NODE_SERVICE
from tests.support.postgres import running_postgres
from tests.support.variants import repeat
from tests.support.waiting import DEADLINE_S, STARTUP_DEADLINE_S, wait_until

CONSUMER = "shop-warehouse"


class ApplicationDrill:
    """Injects faults. Where a spare exists, the applications must work before the repair."""

    def __init__(self, directory, database_url, *, failover=True):
        self.has_failover = failover
        self.cluster = DeployedCluster(directory)
        self.shop = Shop(self.cluster, database_url)
        self.wallets = Wallets(self.cluster)
        self.rng = random.Random(1)

    def run(self, rounds=1):
        faults = [
            self.close_database_connections,
            self.replay_events,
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

    def replay_events(self):
        """Deliver duplicates for certain. A crash does that only if it comes at the right time."""
        holder = wait_until(self.find_active_consumer, "a consumer holds the lease")
        notice = "requesting it again"
        earlier = holder.output().count(notice)
        with self.cluster.client() as client:
            client.set_consumer(CONSUMER, "start")
        wait_until(lambda: holder.output().count(notice) > earlier, "the replay begins")
        self.shop.wait_working(4 * DEADLINE_S)  # A late round replays thousands of events.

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
def database_url():
    with running_postgres() as url:
        yield url


@pytest.mark.parametrize(
    ("failover", "rounds"),
    [
        pytest.param(True, 1, id="short"),
        repeat(True, 8, name="long"),
        repeat(False, 1, name="fixed-master"),
    ],
)
def test_each_change_has_one_effect_in_order_through_faults(
    tmp_path, database_url, failover, rounds
):
    ApplicationDrill(tmp_path, database_url, failover=failover).run(rounds)


# Each of these maps a file of the shop to the code that is deleted from it.
ROW_LOCK = {"orders/models.py": ".select_for_update()"}
INBOX = {"warehouse/inbox.py": 'Inbox.objects.create(event_id=event["event_id"])'}
VERSION_CHECK = {"warehouse/models.py": "raise ReusedVersionError"}
RECONNECTION = {"warehouse/inbox.py": "close_old_connections()"}


@pytest.mark.parametrize(
    ("guards", "failure"),
    [
        repeat(ROW_LOCK, "changes overlapped", name="row-lock"),
        repeat(INBOX, "(?s)shop catches up.*ReusedVersionError", name="inbox"),
        repeat(INBOX | VERSION_CHECK, "effects differ", name="inbox-and-version-check"),
        repeat(RECONNECTION, "(?s)shop catches up.*the connection is closed", name="reconnection"),
    ],
)
def test_drill_fails_if_the_shop_lacks_a_guard(tmp_path, database_url, guards, failure):
    drill = ApplicationDrill(tmp_path, database_url)
    for file, guard in guards.items():
        source = drill.shop.project.directory / file
        assert source.read_text().count(guard) == 1
        source.write_text(source.read_text().replace(guard, ""))
    with pytest.raises(AssertionError, match=failure):
        drill.run()
