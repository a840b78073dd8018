"""These tests need no cluster, because an event is only a row until the relay moves it."""

import io
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest.mock import patch
from uuid import uuid4

from django.core.management import call_command
from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase, skipUnlessDBFeature

from orders.lost_changes import UnknownChangeError, is_lost
from orders.models import Order, change_order
from orders.outbox import Outbox, publish
from replog import Entry


def published():
    return [json.loads(row.message) for row in Outbox.objects.order_by("id")]


class ChangeTests(TestCase):
    def put(self, key, body, order_id="17"):
        return self.client.put(f"/orders/{order_id}/changes/{key}", body, "application/json")

    def pay(self, key, amount):
        return self.client.put(f"/orders/17/payments/{key}", {"amount": amount}, "application/json")

    def test_payment_shares_the_topic_and_the_versions_of_its_order(self):
        self.put("a", {"added": 3})
        for amount in ("12.50", 12.5):
            self.assertEqual(self.pay("b", amount).json(), {"version": 2})
        self.assertEqual(
            [event["type"] for event in published()], ["items_changed", "payment_received"]
        )
        self.assertEqual(published()[1]["amount"], "12.50")
        self.assertEqual({row.topic for row in Outbox.objects.all()}, {"shop/order/17"})

    def test_bad_payment_stores_nothing(self):
        self.assertEqual(self.pay("a", "1").status_code, 409)
        self.assertFalse(Order.objects.exists())
        self.put("a", {"added": 1})
        self.assertEqual(self.pay("a", "1").status_code, 409)
        for amount in (None, "0", "-1", "0.001", "NaN", "1e30", [], True):
            self.assertEqual(self.pay("b", amount).status_code, 400, amount)
        self.assertEqual(len(published()), 1)

    def test_each_change_updates_the_order_and_publishes_an_event(self):
        self.assertEqual(self.put("a", {"added": 3}).json(), {"version": 1})
        self.assertEqual(self.put("b", {"added": -1}).json(), {"version": 2})
        self.assertEqual(self.client.get("/orders/17").json(), {"quantity": 2, "version": 2})
        self.assertEqual([event["added"] for event in published()], [3, -1])
        self.assertEqual({row.topic for row in Outbox.objects.all()}, {"shop/order/17"})

    def test_retry_changes_nothing(self):
        for _ in range(2):
            self.assertEqual(self.put("a", {"added": 3}).json(), {"version": 1})
        self.assertEqual(len(published()), 1)

    def test_retry_is_recognized_if_the_id_and_the_key_are_not_strings(self):
        key = uuid4()
        for _ in range(2):
            self.assertEqual(change_order(17, key, 3).version, 1)
        self.assertEqual(len(published()), 1)

    def test_key_of_another_change_is_refused(self):
        self.put("a", {"added": 3})
        self.assertEqual(self.put("a", {"added": 4}).status_code, 409)

    def test_id_or_key_in_another_case_is_never_taken_for_a_retry(self):
        self.put("a", {"added": 3}, "x")
        responses = [self.put("A", {"added": 3}, "x"), self.put("a", {"added": 3}, "X")]
        statuses = [response.status_code for response in responses]
        self.assertIn((statuses, len(published())), [([200, 200], 3), ([409, 409], 1)])

    def test_bad_request_stores_nothing(self):
        for body in ("{", [], {}, {"added": None}, {"added": 1.5}, {"added": True}):
            self.assertEqual(self.put("a", body).status_code, 400, body)
        self.assertEqual(self.put("a", {"added": 1}, order_id="x" * 300).status_code, 400)
        for added in (-1, 10**30):
            self.assertEqual(self.put("a", {"added": added}).status_code, 409)
        self.assertEqual(self.client.get("/orders/17").status_code, 404)
        self.assertEqual(published(), [])

    def test_change_is_rolled_back_if_its_event_cannot_be_stored(self):
        with patch("orders.outbox.publish", side_effect=OperationalError), self.assertLogs():
            self.assertEqual(self.put("a", {"added": 3}).status_code, 503)
        self.assertFalse(Order.objects.exists())

    def test_republished_events_keep_their_ids_and_their_order(self):
        for key in "cba":
            self.put(key, {"added": 1})
        self.pay("d", "1.00")
        original = published()
        Outbox.objects.all().delete()
        call_command("republish_events", stdout=io.StringIO())
        self.assertEqual(published(), original)


class PublishTests(TransactionTestCase):
    def test_call_outside_a_transaction_is_refused(self):
        with self.assertRaises(transaction.TransactionManagementError):
            publish("shop/order/17", uuid4(), type="noted")
        self.assertEqual(published(), [])

    def test_decimals_uuids_and_times_become_text(self):
        event_id = uuid4()
        at = datetime(2030, 1, 2, tzinfo=UTC)
        with transaction.atomic():
            publish("a", event_id, type="noted", price=Decimal("0.10"), at=at, day=at.date())
        texts = {"price": "0.10", "at": "2030-01-02T00:00:00Z", "day": "2030-01-02"}
        self.assertEqual(published(), [{"event_id": str(event_id), "type": "noted", **texts}])


@skipUnlessDBFeature("has_select_for_update")  # SQLite locks the whole database instead.
class ConcurrencyTests(TransactionTestCase):
    def test_concurrent_changes_publish_their_events_in_order(self):
        def change(number):
            try:
                change_order("17", f"key-{number}", 1)
            finally:
                connection.close()

        if connection.vendor == "mysql":  # `record` explains why the order must exist there.
            change(0)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(change, range(40)))
        self.assertEqual([event["version"] for event in published()], list(range(1, 41)))


class LostChangeTests(TestCase):
    def entry(self, event_id, *, hours_ago=1, log_clock_lag=timedelta()):
        time = datetime.now(UTC) - timedelta(hours=hours_ago)
        event = {"event_id": str(event_id), "change_recorded_at": time.isoformat()}
        return Entry(1, json.dumps(event), time=time - log_clock_lag)

    def test_event_that_is_published_without_a_change_is_not_lost(self):
        publish("shop/order/17", uuid4(), type="viewed", order_id="17", version=1)
        entry = Entry(1, Outbox.objects.get().message, time=datetime.now(UTC))
        change_order("17", "a", 1)
        self.assertFalse(is_lost(entry))

    def test_only_a_missing_change_is_lost(self):
        self.assertFalse(is_lost(self.entry(change_order("17", "a", 1).event_id)))
        self.assertFalse(is_lost(Entry(1, '{"erased":true}')))
        with self.assertLogs():
            self.assertTrue(is_lost(self.entry(uuid4())))

    def test_nothing_is_lost_in_a_database_without_changes(self):
        self.assertFalse(is_lost(self.entry(uuid4())))

    def test_missing_change_is_undecided_without_a_later_one(self):
        change_order("17", "a", 1)
        with self.assertRaises(UnknownChangeError):
            is_lost(self.entry(uuid4(), hours_ago=-1))

    def test_new_change_is_not_lost_if_the_clock_of_the_log_is_behind(self):
        change_order("17", "a", 1)
        with self.assertRaises(UnknownChangeError):
            is_lost(self.entry(uuid4(), hours_ago=-1, log_clock_lag=timedelta(hours=2)))
