from django.core.management.base import BaseCommand, CommandError

from replog import ClientError
from warehouse.inbox import receive
from warehouse.models import reserve


class Command(BaseCommand):
    help = (
        "Apply the events of all orders. REPLOG_URL must list every node. "
        "A second process waits as a standby."
    )

    def handle(self, **_: object) -> None:
        try:
            receive("shop-warehouse", "shop/order/*", reserve)
        except (ClientError, ValueError) as error:  # A ValueError reports a wrong REPLOG_URL.
            raise CommandError(error) from error
