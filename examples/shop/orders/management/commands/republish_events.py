from django.core.management.base import BaseCommand
from django.db import transaction

from orders.models import Change


class Command(BaseCommand):
    help = "Publish all changes again with their original event ids, after the log has lost some."

    def handle(self, **_: object) -> None:
        count = 0
        with transaction.atomic():
            for change in Change.objects.order_by("order_id", "version").iterator():
                change.publish()
                count += 1
        self.stdout.write(f"Events published again: {count}")
