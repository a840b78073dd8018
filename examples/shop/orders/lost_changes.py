"""Recognizes the events whose changes a failover or a restore of the database has lost.

Such events stay in the log. If a consumer applied them again, it would reserve items for an order
that does not exist, and book a payment twice when the customer sends it again.
"""

import logging
from datetime import datetime

from django.db.models import Max

from orders.models import Change
from replog import Entry


class UnknownChangeError(Exception):
    """The database lacks an event's change, but nothing shows yet that it is the publisher's."""


def is_lost(entry: Entry) -> bool:
    """Return whether the database lacks the entry's change, although it has a later one.

    A missing change alone proves nothing, because a consumer's own database lacks them all.
    """
    event = entry.json()
    if event.get("change_recorded_at") is None:  # Only `Change.publish` sets this field.
        return False
    latest = Change.objects.aggregate(at=Max("recorded_at"))["at"]
    if Change.objects.filter(event_id=event["event_id"]).exists():
        return False
    if not Change.objects.exists():  # The publisher uses another database.
        return False
    # The log's time is after the commit. The event's own time covers a log whose clock is behind.
    changed_at = max(entry.time, datetime.fromisoformat(event["change_recorded_at"]))
    if latest is None or latest <= changed_at:
        raise UnknownChangeError(
            f"the database lacks the change of entry {entry.id}. After a failover, the consumer "
            "continues once the shop records another change. If this database is a copy that "
            "only consumers use, empty its table orders_change"
        )
    logging.getLogger(__name__).error(
        "Skipping entry %d of %s, because the database has lost its change.", entry.id, entry.topic
    )
    return True
