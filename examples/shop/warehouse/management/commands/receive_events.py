from django.core.management.base import BaseCommand, CommandError, CommandParser

from consumers import CONSUMERS, TOPICS
from orders.lost_changes import is_lost
from replog import ClientError, TrimmedError
from warehouse.inbox import InboxError, receive


class Command(BaseCommand):
    help = "Run a consumer. REPLOG_URL must list every node. A second process waits as a standby."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("consumer", nargs="?", choices=CONSUMERS, default="shop-warehouse")
        parser.add_argument(
            "--accept-missing-history",
            action="store_true",
            help="Let a new consumer start although the log has been trimmed.",
        )
        parser.add_argument(
            "--partitions", type=int, default=1, help="Split the topics this often."
        )
        parser.add_argument("--partition", type=int, default=0, help="The part to run, from 0.")

    def handle(
        self,
        *,
        consumer: str,
        accept_missing_history: bool,
        partition: int,
        partitions: int,
        **_: object,
    ) -> None:
        try:
            receive(
                consumer,
                TOPICS,
                CONSUMERS[consumer],
                accept_missing_history=accept_missing_history,
                partition=partition,
                partitions=partitions,
                should_skip=is_lost,  # A service without the app `orders` omits this.
            )
        except TrimmedError as error:
            raise CommandError(
                f"{consumer} would miss the trimmed events, so publish all events again. "
                "A new consumer that does not need them can start with --accept-missing-history."
            ) from error
        except (ClientError, InboxError, ValueError) as error:  # ValueError: a wrong REPLOG_URL.
            raise CommandError(error) from error
