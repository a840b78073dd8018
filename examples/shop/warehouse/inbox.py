"""A consumer that applies each event once and in order. You can copy this module into any app."""

import json
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import close_old_connections, models, transaction

from replog import Client, Entry

Event = dict[str, Any]


class Inbox(models.Model):
    # An entry's id would not do: a duplicate has a new one, and a restored log reuses old ones.
    event_id = models.UUIDField(primary_key=True)


def apply_once(apply: Callable[[Event], None], entry: Entry) -> None:
    close_old_connections()  # Django itself replaces a broken connection only between requests.
    event = json.loads(entry.message)
    if event == {"erased": True} or Inbox.objects.filter(event_id=event["event_id"]).exists():
        return
    with transaction.atomic():
        # If another process applies the event meanwhile, this fails, and the retry returns above.
        Inbox.objects.create(event_id=event["event_id"])
        apply(event)


def receive(name: str, topic: str, apply: Callable[[Event], None]) -> None:
    """Call `apply` for each new event, in a transaction, until SIGTERM or Ctrl-C."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    with Client.from_env() as client:
        # With a limit on the tries, later events would overtake one that fails during an outage.
        client.consume(name, partial(apply_once, apply), topic=topic, tries=None, stop=stop)
