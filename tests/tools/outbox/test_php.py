"""The PHP publisher and webhook receiver of the outbox recipes."""

import json
import re
import shlex
import signal
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import httpx2
import pytest
from standardwebhooks import Webhook

from tests.support.cluster import clean_environment
from tests.support.joined_cluster import JoinedCluster
from tests.support.launching import launch
from tests.support.mysql import PASSWORD
from tests.support.waiting import DEADLINE_S, wait_until
from tests.tools.outbox.guide import RECIPES
from tests.tools.outbox.php import OTHER_SECRET, SECRET, SETTINGS, PhpApplication

pytestmark = pytest.mark.xdist_group("outbox")


@pytest.fixture
def app(mysql, tmp_path):
    return PhpApplication(mysql, tmp_path)


def post(url, *, event_id="a", status="paid", secrets=(SECRET,), age_s=0, event=None):
    event = event or {"event_id": event_id, "order": 17, "status": status}
    body = json.dumps({"id": 1, "topic": "order-17", "message": json.dumps(event)})
    time = datetime.now(UTC) - timedelta(seconds=age_s)
    headers = {
        "webhook-id": "id",
        "webhook-timestamp": str(int(time.timestamp())),
        "webhook-signature": " ".join(Webhook(key).sign("id", time, body) for key in secrets),
    }
    response = httpx2.post(url, content=body, headers=headers, timeout=DEADLINE_S, trust_env=False)
    return response.status_code


@pytest.mark.parametrize("failure", ["SIGNAL SQLSTATE '45000'", "KILL connection_id()"])
def test_publisher_reports_a_failed_insert_and_changes_nothing(app, failure, capfd):
    app.execute(f"CREATE TRIGGER fail BEFORE INSERT ON replog_outbox FOR EACH ROW {failure}")
    with pytest.raises(subprocess.CalledProcessError):
        app.publish(["paid"])
    assert "PDOStatement->execute" in "".join(capfd.readouterr())
    assert app.execute("SELECT status FROM orders") == (("new",),)


def test_filter_for_doctrine_hides_the_tables_of_the_recipe_and_no_other(app):
    pattern = re.search("schema_filter: '(.*?)'", RECIPES)[1]
    tables = [name for (name,) in app.execute("SHOW TABLES")]
    code = "echo implode(' ', preg_grep($argv[1], array_slice($argv, 2)));"
    visible = subprocess.check_output(["php", "-r", code, pattern, *tables, "inbox_rules"])
    assert visible.split() == [b"history", b"orders", b"inbox_rules"]


def test_receiver_accepts_only_a_recent_request_with_its_signature(app):
    with app.receiver() as url:
        assert post(url, secrets=[]) == post(url, secrets=[OTHER_SECRET]) == 401
        assert post(url, age_s=600) == 401
        assert app.history() == []
        assert post(url, secrets=[OTHER_SECRET, SECRET]) == 204


def test_receiver_skips_an_erased_entry(app):
    with app.receiver() as url:
        assert post(url, event={"erased": True}) == 204
    assert app.history() == []


def test_receiver_without_a_secret_fails(app):
    with app.receiver(secret="") as url:
        assert post(url) == 500


def test_receiver_drops_a_duplicate_but_not_the_retry_of_a_failure(app):
    with app.receiver() as url:
        assert post(url, status=None) == post(url, event_id=None) == 500
        assert post(url) == post(url) == post(url, event_id="A", status="sent") == 204
    assert app.history() == ["paid", "sent"]


def test_events_take_effect_once_while_relay_database_and_master_are_killed(app, mysql, tmp_path):
    output = tmp_path / "commands.log"
    statuses = [f"café 😀 {number}" for number in range(90)]
    with (
        JoinedCluster(tmp_path) as cluster,
        app.receiver() as hook,
        ExitStack() as stack,
    ):

        def start(name):
            command = re.search(rf"(?m)^    replog ({name} .*)", RECIPES)[1]
            command = re.sub(r"mysql:\S+", app.database.replace(f":{PASSWORD}", ""), command)
            arguments = shlex.split(re.sub(r"https:\S+", hook, command))
            process = launch(arguments, clean_environment(SETTINGS | cluster.admin), output)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        def wait_for_history(count):
            wait_until(
                lambda: len(app.history()) >= count, "PHP has them", explain=output.read_text
            )

        cluster.wait_voting()
        start("consume")
        # The trigger holds the first batch between its append and its deletion during all kills.
        app.execute(
            "CREATE TRIGGER block BEFORE DELETE ON replog_outbox FOR EACH ROW "
            "SIGNAL SQLSTATE '45000'"
        )
        app.publish(statuses[:30])
        relay = start("outbox")
        wait_for_history(1)
        relay.kill()
        start("outbox")
        app.publish(statuses[30:60])
        mysql.kill()
        mysql.start()
        cluster.current_master().end(signal.SIGKILL)
        # A failover of the database to a replica that lags would repeat rows like this.
        app.execute(
            "INSERT INTO replog_outbox (topic, message) "
            "SELECT topic, message FROM replog_outbox ORDER BY id LIMIT 5"
        )
        app.execute("DROP TRIGGER block")
        app.publish(statuses[60:])
        wait_for_history(len(statuses))
        with cluster.client() as client:
            stored = [one.json()["status"] for one in client.read(topic="order-17", level="master")]
    assert stored == statuses[:60] + statuses[:5] + statuses[60:]
    assert app.history() == statuses
