"""examples/shop, and the Django code and the commands that the manual shows for it."""

import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing

import pytest

from replog import Client
from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.applications import Daemon, Project
from tests.support.cluster import MASTER, ProcessCluster, replog, responds
from tests.support.lost_entries import accept_loss
from tests.support.patched import patch
from tests.support.postgres import PostgresServer
from tests.support.previous_release import extract_previous_release
from tests.support.tools import needs
from tests.support.variants import slow_except
from tests.support.waiting import STARTUP_DEADLINE_S, wait_until
from tests.tools.outbox.guide import block_with, create_database

pytestmark = pytest.mark.xdist_group("outbox")

CONSUMERS = ("shop-warehouse", "shop-billing")
UNMANAGED_MODEL = """
from django.db import models

class Outbox(models.Model):
    topic = models.TextField(null=True)
    message = models.TextField()

    class Meta:
        db_table = "replog_outbox"
        managed = False
"""


@pytest.fixture(params=slow_except(["sqlite", "postgres", "mysql"], "sqlite"))
def shop(request, tmp_path):
    shop = Project("shop", tmp_path)
    if request.param == "postgres":
        shop.environment["SHOP_DATABASE_URL"] = create_database(request.getfixturevalue("postgres"))
    elif request.param == "mysql":
        shop.environment["SHOP_DATABASE_URL"] = request.getfixturevalue("mysql").create_database()
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, module in {"python": "", "replog": "-m replog", "gunicorn": "-m gunicorn"}.items():
        (programs / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" {module} "$@"\n')
        (programs / name).chmod(0o755)
    shop.environment["PATH"] = f"{programs}:{os.environ['PATH']}"
    return shop


@pytest.fixture
def node(tmp_path_factory):
    """Give each test its own node, because the shop's consumer and topics have fixed names."""
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        yield cluster.start_all().master.url


def run(shop, script):
    """Run shell commands in the shop's directory, and return their output."""
    return subprocess.check_output(
        ["sh", "-ec", script],
        cwd=shop.directory,
        env=shop.environment,
        text=True,
        timeout=STARTUP_DEADLINE_S,
    )


def run_relay(shop, option):
    database = shop.environment.get("SHOP_DATABASE_URL", f"sqlite:{shop.directory / 'app.db'}")
    done = replog("outbox", database, option, settings=shop.environment)
    assert done.returncode == 0, done.stderr


def evaluate(shop, code):
    """Run Python in Django's shell, which imports all models, and return what it prints."""
    return shop.manage("shell", "--verbosity", "0", "--command", code).strip()


def receiver(shop, *arguments):
    command = [sys.executable, "manage.py", "receive_events", *arguments]
    return Daemon(shop, f"consumer-{uuid.uuid4().hex[:8]}", command)


def catch_up(shop, *arguments, name=None):
    """Run `receive_events` until the consumer `name` has processed the whole log."""
    name = name or arguments[0]
    with Client(shop.environment["REPLOG_URL"]) as client, receiver(shop, *arguments) as consumer:
        # The cluster's offset may be at the end already, so wait for this process's lease too.
        def has_caught_up():
            assert consumer.process.poll() is None
            states = [one for one in client.consumers() if one.name == name and one.holder]
            return states and states[0].lag == 0

        wait_until(has_caught_up, f"{name} catches up", deadline_s=STARTUP_DEADLINE_S)
        assert consumer.stop() == 0


def refusal(shop, *arguments):
    with receiver(shop, *arguments) as consumer:
        assert consumer.wait() == 1
        return consumer.output()


def commit(shop, calls):
    """Call functions of the app `orders`, and relay their events."""
    evaluate(shop, f"from orders.models import *; {calls}")
    run_relay(shop, "--until-empty")


def install(shop, version=None):
    """Replace the shop's files with those of a release, or of this checkout."""
    root = extract_previous_release(version).parent if version else ROOT
    for path in shop.directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
    leftovers = shutil.ignore_patterns("*.db*", "__pycache__")
    shutil.copytree(root / "examples/shop", shop.directory, ignore=leftovers, dirs_exist_ok=True)


def effects(shop):
    """Return the items of each movement, and the cents of each account."""
    code = """print([
        [one.added for one in Movement.objects.order_by("id")],
        [int(100 * one.paid) for one in Account.objects.order_by("order_id")],
    ])"""
    return json.loads(evaluate(shop, code))


def test_copy_of_the_shop_passes_its_own_tests_and_lacks_no_migration(shop):
    output = shop.manage("test")
    assert re.search(r"Ran [1-9]", output), output
    assert ("skipped" in output) == ("SHOP_DATABASE_URL" not in shop.environment)
    shop.manage("makemigrations", "--check")


@pytest.mark.slow
def test_migration_of_the_previous_shop_keeps_its_events_and_refuses_a_bad_topic(shop, node):
    shop.environment["REPLOG_URL"] = node
    install(shop, "1.13.0")
    shop.manage("migrate")
    evaluate(shop, "from orders.models import *; change_order('17', 'a', 1)")
    install(shop)
    shop.manage("migrate")
    code = """
import unittest, uuid
from django.db import DatabaseError, transaction
from orders.outbox import publish
with unittest.TestCase().assertRaises(DatabaseError) as caught, transaction.atomic():
    publish("shop/order/5*", uuid.uuid4(), type="placed")
print(caught.exception)
"""
    assert "replog_outbox_deliverable" in evaluate(shop, code)
    commit(shop, "change_order('18', 'a', 1)")
    with Client(node) as client:
        topics = [entry.topic for entry in client.read(topic="*", level="master")]
    assert topics == ["shop/order/17", "shop/order/18"]


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_transaction_on_sqlite_keeps_the_relay_out_from_its_start(shop):
    code = """
import sqlite3, unittest
from django.db import transaction
with transaction.atomic(), unittest.TestCase().assertRaises(sqlite3.OperationalError) as caught:
    sqlite3.connect("app.db", timeout=0).execute("BEGIN IMMEDIATE")
print(caught.exception)
"""
    assert "database is locked" in evaluate(shop, code)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_corrected_copy_replaces_a_poison_event(shop):
    code = f"""
import json, unittest
from django.core.management import call_command
from django.utils import timezone
from orders.lost_changes import UnknownChangeError, is_lost
from orders.models import change_order
from replog import Entry
from warehouse import inbox, models
call_command("migrate", verbosity=0)
message = json.dumps(dict(event_id="EVENT_ID", change_recorded_at=str(timezone.now())))
change_order("18", "a", 1)
poison = Entry(1, message, time=timezone.now()).with_checkpoint()
receiver = inbox.Receiver("shop-warehouse", models.reserve, should_skip=is_lost)
with unittest.TestCase().assertRaises(UnknownChangeError):
    receiver.handle(poison)
{block_with('"EVENT_ID"')}
receiver.handle(poison)
print(*Movement.objects.values_list("added", "reservation__quantity"))
"""
    assert evaluate(shop, code.replace("EVENT_ID", str(uuid.uuid4()))) == "(3, 3)"


@needs("curl")
def test_commands_of_the_guide_carry_changes_to_the_warehouse(shop, tmp_path):
    port = str(*free_ports(1))
    commands = re.findall(r"(?m)^(.*) &$", block_with("gunicorn").replace("8080", port))
    requests = block_with("put()").replace("8080", port).replace("sleep 2\n", "")
    documented = block_with('{"version": 1}')
    with ProcessCluster(tmp_path, secondaries=0) as cluster, ExitStack() as running:
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        web, _, consumer = (
            running.enter_context(Daemon(shop, name, ["sh", "-c", f"exec {command}"]))
            for name, command in zip(("web", "relay", "consumer"), commands, strict=True)
        )
        wait_until(lambda: responds(f"http://127.0.0.1:{port}/orders/1", status=404), "it is up")
        wait_until(lambda: run(shop, requests) == documented, "the output is as documented")
        assert web.stop() == 0
        assert consumer.stop() == 0
        with Client(cluster.urls) as client:
            [state] = client.consumers()
        assert (state.holder, state.handled_id) == (None, 2)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_only_the_surviving_changes_have_an_effect_after_a_restore_of_the_database(shop, node):
    def change(**added_by_order):
        calls = [f"change_order('{order}', '{n}', {n})" for order, n in added_by_order.items()]
        evaluate(shop, "; ".join(["from orders.models import change_order", *calls]))

    def consume_until(added):
        with Daemon(shop, "consumer", [sys.executable, "manage.py", "receive_events"]) as consumer:
            wait_until(lambda: added in movements(), f"the change by {added} is applied")
            assert consumer.stop() == 0

    def movements():
        with closing(sqlite3.connect(database, timeout=STARTUP_DEADLINE_S)) as connection:
            rows = connection.execute("SELECT added FROM warehouse_movement ORDER BY id")
            return [added for (added,) in rows]

    database = shop.directory / "app.db"
    shop.environment["REPLOG_URL"] = node
    shop.manage("migrate")
    change(kept=1)
    run_relay(shop, "--until-empty")
    consume_until(1)
    change(kept=2)
    run_relay(shop, "--until-empty")
    change(kept=3)
    backup = database.read_bytes()  # Change 1 is applied, 2 is in the log, and 3 is in the outbox.
    change(kept=4, lost=5)
    run_relay(shop, "--until-empty")

    database.write_bytes(backup)
    run(shop, block_with("republish_events"))
    change(kept=6)  # It reuses the version of change 4.
    run_relay(shop, "--until-empty")
    consume_until(6)

    assert movements() == [1, 2, 3, 6]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_each_change_has_one_effect_after_a_restore_reuses_ids_and_loses_events(shop, tmp_path):
    def change(added):
        evaluate(shop, f"from orders import models; models.change_order('17', '{added}', {added})")
        run_relay(shop, "--until-empty")

    def wait_for_movements(*added):
        code = "print(tuple(row.added for row in Movement.objects.order_by('id')))"
        wait_until(lambda: evaluate(shop, code) == str(added), f"the movements are {added}")

    def restore():
        cluster.kill(MASTER)
        shutil.rmtree(cluster.master.data)
        assert replog("restore", "--from", tmp_path / "backup", cluster.master.data).returncode == 0
        cluster.start_all()

    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        with Daemon(shop, "consumer", [sys.executable, "manage.py", "receive_events"]) as consumer:
            change(1)
            run(shop, "replog backup ../backup")
            change(2)
            wait_for_movements(1, 2)
            restore()
            assert consumer.wait() == 1
            consumer.start()
            assert consumer.wait() == 1
            assert "any entry after 1," in consumer.output()
            shop.manage("set_checkpoint", "1", "shop-warehouse")
            consumer.start()
            change(3)  # Its entry gets the id that the previous change had.
            wait_for_movements(1, 2, 3)

            assert consumer.stop() == 0
            change(4)
            restore()
            change(5)
            shop.manage("set_checkpoint", "1", "shop-warehouse")
            consumer.start()
            wait_until(lambda: "version 4 of order 17" in consumer.output(), "it reports the gap")
            assert consumer.stop() == 0
            run(shop, block_with("republish_events"))
            consumer.start()
            run_relay(shop, "--until-empty")
            wait_for_movements(1, 2, 3, 4, 5)


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_consumer_needs_only_a_restart_after_a_restore_that_keeps_cursors(shop, tmp_path):
    def change(added):
        evaluate(shop, f"from orders import models; models.change_order('17', '{added}', {added})")
        run_relay(shop, "--until-empty")

    def wait_for_movements(*added):
        code = "print(tuple(row.added for row in Movement.objects.order_by('id')))"
        wait_until(lambda: evaluate(shop, code) == str(added), f"the movements are {added}")

    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        with Daemon(shop, "consumer", [sys.executable, "manage.py", "receive_events"]) as consumer:
            change(1)
            wait_for_movements(1)
            assert consumer.stop() == 0
            change(2)
            run(shop, "replog backup ../backup")
            cluster.kill(MASTER)
            cluster.empty(MASTER)
            run(shop, f"replog restore --from ../backup --keep-cursors ../{MASTER}")
            cluster.start_all()
            consumer.start()
            change(3)
            wait_for_movements(1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_consumers_start_after_an_accepted_loss_once_all_events_are_published_again(shop, tmp_path):
    def catch_up_all():
        catch_up(shop, "shop-warehouse")
        for number in "01":
            options = ("--partitions", "2", "--partition", number)
            catch_up(shop, "shop-billing", *options, name=f"shop-billing:{number}of2")

    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 1)")
        catch_up_all()
        client.set_consumer("shop-billing-export", 1)
        with accept_loss(cluster):
            commit(shop, "change_order('17', 'c', 2)")
            catch_up(shop, "shop-warehouse")
            commit(shop, "change_order('17', 'd', 3)")
        cluster.wait_for_master()
        commit(shop, "change_order('17', 'e', 4); pay_order('17', 'f', 2)")

        shop.manage("set_checkpoint", "3", "shop-warehouse")
        assert "may have been lost" in refusal(shop, "shop-warehouse")
        run(shop, block_with("republish_events"))
        run_relay(shop, "--until-empty")
        catch_up_all()

        assert effects(shop) == [[1, 2, 3, 4], [300]]
        assert "shop-billing-export" in [consumer.name for consumer in client.consumers()]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_whole_consumer_replaces_its_partitions_after_an_accepted_loss(shop, tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 1)")
        catch_up(shop, "shop-billing")
        with accept_loss(cluster):
            client.append("lost")
        cluster.wait_for_master()
        commit(shop, "pay_order('17', 'c', 2)")
        for number in "01":
            options = ("--partitions", "2", "--partition", number)
            catch_up(shop, "shop-billing", *options, name=f"shop-billing:{number}of2")

        shop.manage("set_checkpoint", "3", "shop-billing")
        assert "may have been lost" in refusal(shop, "shop-billing")
        client.delete_consumer("shop-billing")
        commit(shop, "pay_order('17', 'd', 4)")
        catch_up(shop, "shop-billing")

        assert effects(shop) == [[], [700]]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_new_consumer_refuses_a_trimmed_log_unless_the_gap_is_accepted_or_filled(shop, tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        patch(cluster.master, "small_segments")
        shop.environment["REPLOG_URL"] = cluster.start_all().master.url
        shop.manage("migrate")
        commit(shop, "change_order('old', 'a', 1); pay_order('old', 'b', 1)")
        last_id = max(client.append("x" * 100_000).id for _ in range(3))
        run(shop, f"replog trim --to {last_id} --yes")
        wait_until(lambda: client.status().master.first_id > 2, "the log is trimmed")
        commit(shop, "pay_order('old', 'c', 2)")

        for _ in range(2):
            assert "--accept-missing-history" in refusal(shop, "shop-billing")
        catch_up(shop, "shop-billing", "--accept-missing-history")
        assert effects(shop) == [[], [200]]

        run(shop, block_with("republish_events"))
        run_relay(shop, "--until-empty")
        catch_up(shop, "shop-warehouse")
        for number in "01":
            options = ("--partitions", "2", "--partition", number)
            catch_up(shop, "shop-billing", *options, name=f"shop-billing:{number}of2")
        assert effects(shop) == [[1], [300]]

        evaluate(shop, block_with("inbox.reset"))
        assert "publish all events again" in refusal(shop, "shop-billing")
        run(shop, block_with("republish_events"))
        run_relay(shop, "--until-empty")
        catch_up(shop, "shop-billing")
        assert effects(shop) == [[1], [300]]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite", "postgres"], indirect=True)
def test_database_of_release_1_8_0_keeps_working(shop, node):
    shop.environment["REPLOG_URL"] = node
    install(shop, "1.8.0")
    shop.manage("migrate")
    commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 1)")
    catch_up(shop, "shop-warehouse")
    commit(shop, "change_order('17', 'c', 2)")
    evaluate(shop, "from orders.models import change_order; change_order('17', 'd', 3)")

    install(shop)
    shop.manage("migrate")
    shop.manage("republish_events")
    commit(shop, "change_order('17', 'a', 1); pay_order('17', 'e', 5)")
    for name in CONSUMERS:
        catch_up(shop, name)
    assert effects(shop) == [[1, 2, 3], [600]]


@pytest.mark.slow
def test_migration_keeps_the_checkpoints_of_consumers_and_partitions(shop, node):
    options = ("--partitions", "2", "--partition")
    shop.environment["REPLOG_URL"] = node
    shop.manage("migrate")
    commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 1)")
    catch_up(shop, "shop-warehouse")
    catch_up(shop, "shop-billing", *options, "0", name="shop-billing:0of2")
    evaluate(shop, "InboxEvent.objects.all().delete()")  # Only the checkpoints prevent a repeat.
    list_rows = "print(sorted(Progress.objects.values_list()))"
    rows = evaluate(shop, list_rows)
    assert rows.count("000000000000002-") == 2, rows

    shop.manage("migrate", "warehouse", "0003")
    with receiver(shop) as early:  # It must not create the table that the migration renames.
        wait_until(lambda: "replog_checkpoints" in early.output(), "it misses the migration")
    shop.manage("migrate")

    assert evaluate(shop, list_rows) == rows
    commit(shop, "change_order('17', 'c', 2); pay_order('17', 'd', 5)")
    catch_up(shop, "shop-warehouse")
    for number in "01":
        catch_up(shop, "shop-billing", *options, number, name=f"shop-billing:{number}of2")
    assert effects(shop) == [[1, 2], [600]]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_inbox_of_release_1_7_0_is_refused_until_release_1_8_0_has_migrated_it(shop, node):
    shop.environment["REPLOG_URL"] = node
    install(shop, "1.7.0")
    shop.manage("migrate")
    commit(shop, "change_order('17', 'a', 1)")
    catch_up(shop, name="shop-warehouse")
    commit(shop, "change_order('17', 'b', 2)")

    install(shop)
    with pytest.raises(AssertionError, match=r"1\.8\.0 first"):
        shop.manage("migrate")
    for version in ("1.8.0", None):
        install(shop, version)
        shop.manage("migrate")
    catch_up(shop, "shop-warehouse")
    assert effects(shop) == [[1, 2], []]


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_events_of_changes_that_a_failover_has_lost_have_no_effect(shop, node):
    def wait_for_effects(*expected):
        with Client(node) as client:
            wait_until(lambda: [one.lag for one in client.consumers()] == [0, 0], "both catch up")
        assert effects(shop) == list(expected)

    with PostgresServer() as database, ExitStack() as running:
        shop.environment |= {"REPLOG_URL": node, "SHOP_DATABASE_URL": database.url}
        shop.manage("migrate")
        commit(shop, "change_order('17', 'a', 1)")
        database.copy_to_standby()  # The standby has this change, but not its effect.
        warehouse, billing = (running.enter_context(receiver(shop, name)) for name in CONSUMERS)
        commit(shop, "pay_order('17', 'b', 50); change_order('lost', 'a', 7)")
        wait_for_effects([1, 7], [5000])

        assert warehouse.stop() == 0
        database.fail_over()
        warehouse.start()
        wait_until(lambda: "UnknownChangeError" in warehouse.output(), "the warehouse waits")
        commit(shop, "pay_order('17', 'b', 50); change_order('17', 'c', 2)")
        wait_for_effects([1, 2], [5000])
        assert "Skipping entry 2 " in billing.output()


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_consumer_that_moves_to_a_copy_of_the_database_skips_nothing(shop, node, tmp_path):
    moved = Project("shop", tmp_path / "moved")
    shop.environment["REPLOG_URL"] = moved.environment["REPLOG_URL"] = node
    shop.manage("migrate")
    commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 1)")
    shutil.copy(shop.directory / "app.db", moved.directory)
    commit(shop, "pay_order('17', 'c', 2)")

    with receiver(moved, "shop-billing") as consumer:
        wait_until(lambda: "empty its table orders_change" in consumer.output(), "it waits")
        evaluate(moved, "Change.objects.all().delete()")
        wait_until(lambda: effects(moved) == [[], [300]], "both payments are booked")


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_read_model_is_rebuilt_with_the_documented_steps(shop, node):
    shop.environment["REPLOG_URL"] = node
    shop.manage("migrate")
    commit(shop, "change_order('17', 'a', 1); pay_order('17', 'b', 50)")
    catch_up(shop, "shop-billing")
    evaluate(shop, "Account.objects.update(paid=1)")
    assert "Rebuild a read model" in shop.manage("set_checkpoint", "0", "shop-billing")

    evaluate(shop, block_with("inbox.reset"))
    with receiver(shop, "shop-billing"):
        wait_until(lambda: effects(shop) == [[], [5000]], "the account is rebuilt")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shop", "had_model"),
    [("sqlite", True), ("postgres", True), ("mysql", False), ("sqlite", False)],
    indirect=["shop"],
)
def test_migration_adopts_the_table_with_its_events_and_creates_it_for_tests(shop, node, had_model):
    shop.environment["REPLOG_URL"] = node
    module = shop.directory / "orders/outbox.py"
    migrations = shop.directory / "orders/migrations"
    module.write_text(UNMANAGED_MODEL if had_model else "")
    for generated in migrations.glob("0*.py"):
        generated.unlink()
    shop.manage("makemigrations")
    shop.manage("migrate")
    run_relay(shop, "--init")
    module.write_text((ROOT / "examples/shop/orders/outbox.py").read_text())
    topic = uuid.uuid4().hex
    evaluate(shop, f"Outbox.objects.create(topic='{topic}', message='waiting')")

    migration = block_with("class Migration(")
    if not had_model:
        migration = re.sub(r".*# Omit this line.*\n", "", migration)
    (migrations / "0002_adopt.py").write_text(migration)
    shop.manage("migrate")

    shop.manage("makemigrations", "--check")
    shop.manage("test", "orders")
    run_relay(shop, "--until-empty")
    with Client(node) as client:
        assert [entry.message for entry in client.read(topic=topic)] == ["waiting"]
