"""Finds the consumers and backups that need attention, with a bounded number of requests."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

import replog
from replog.admin.consumers.consumer_state import (
    count_deleted_backlog,
    describe_obstacles,
    is_running,
)
from replog.admin.consumers.failed_entries import describe_counts, describe_failed_entries
from replog.admin.consumers.remedies import advise
from replog.admin.diagnostics.diagnosis import EXAMPLES_PER_KIND, Diagnosis, offer_deletion
from replog.admin.diagnostics.probing import (
    ProbedNode,
    fetch_first_recent_id,
    is_restored,
    list_consumers,
)
from replog.admin.nodes.node_client import NodeClient
from replog.common.exit_codes import CommandError
from replog.common.printing import format_count
from replog.core.backup_names import tracks_backup

DELAY_MAX = "15m"
"""How long an entry may wait for a stopped consumer, or for a backup as in `ReplogBackupStale`."""


def diagnose_consumers(
    member: ProbedNode, *, is_strict: bool, allowed_stopped: Collection[str]
) -> Iterator[Diagnosis]:
    """Ask the node `member` for consumers that are stopped, stuck or have failed entries.

    Args:
        is_strict: a consumer needs action if it is stuck, or has stopped and lacks an old entry.
            So does a log without a tracked backup, as after a restore, which forgets the backups.
        allowed_stopped: the consumers that may be stopped for any length of time, unless an entry
            blocks them.
    """
    try:
        consumers = list_consumers(member)
    except CommandError as error:
        if is_strict:
            text = f"cannot check the consumers and backups: {error}"
            yield Diagnosis(member.url, text, "fix the cause, and run this command again")
        return
    backups = [consumer for consumer in consumers if _is_backup(consumer)]
    others = [consumer for consumer in consumers if not _is_backup(consumer)]
    if is_strict and not backups:
        advice = (
            "start a backup with --track. After a restore, the backup needs a new directory or "
            "prefix: see docs/operations/backup.md"
        )
        yield Diagnosis(member.url, "found no backup that reports its progress", advice)
    elif not backups and is_restored(member):
        # This is only a warning, because a staging copy needs no backup, and --track is optional.
        yield Diagnosis(
            member.url,
            "this log was restored, and no backup has reported its progress since then",
            "a backup of the old log refuses this log, so run a new backup with --track: see "
            "docs/operations/backup.md#resume-after-a-restore",
            needs_no_action=True,
        )
    first_recent_id = None
    if any(consumer.lag for consumer in (consumers if is_strict else backups)):
        first_recent_id = fetch_first_recent_id(member, DELAY_MAX)
    for backup in backups:
        yield from _diagnose_backup(member, backup, first_recent_id)
    failing = [consumer.name for consumer in others if consumer.failed]
    with member.connect() as node:
        for consumer in others:
            topic_source = node if consumer.name in failing[:EXAMPLES_PER_KIND] else None
            yield from _diagnose_entries(member, consumer, topic_source, is_strict=is_strict)
            deleted_count = count_deleted_backlog(consumer, member.health.first_id)
            # The age of a deleted entry is unknown, and its loss already needs action.
            if is_running(consumer) or not consumer.lag or deleted_count:
                continue
            finding = _diagnose_stopped(member, consumer)
            # A scheduled job that an entry blocks is stopped at almost every check.
            is_exempt = consumer.name in allowed_stopped and consumer.stuck_id is None
            if is_strict and not is_exempt:
                finding = _escalate_if_overdue(finding, consumer, first_recent_id)
            yield finding


def _is_backup(consumer: replog.Consumer) -> bool:
    return tracks_backup(consumer.name)


def _diagnose_backup(
    member: ProbedNode, consumer: replog.Consumer, first_recent_id: int | None
) -> Iterator[Diagnosis]:
    """Judge a backup by its delay, because a backup holds no lease and lags between uploads."""
    name = consumer.name
    next_id = consumer.handled_id + 1
    first_id = member.health.first_id
    if next_id < first_id:
        text = f"{name} lacks entries {next_id} to {first_id - 1}, which have been deleted"
        delete = member.suggest("consumers", "delete", name)
        advice = (
            "keep that backup, and start one in a new directory or prefix. Retention waits, and "
            f"the name stays taken, until you run: {delete}"
        )
        yield Diagnosis(member.url, text, advice, kind="backups that lack deleted entries")
    elif consumer.lag and first_recent_id is not None and next_id < first_recent_id:
        text = f"{name} lacks {format_count(consumer.lag, 'entry')}, for over {DELAY_MAX}"
        advice = (
            "retention waits for the backup, so start it, or read the cause in its output. "
            f"{offer_deletion(member, name)}"
        )
        yield Diagnosis(member.url, text, advice, kind="stale backups")


def _diagnose_entries(
    member: ProbedNode,
    consumer: replog.Consumer,
    topic_source: NodeClient | None,
    *,
    is_strict: bool,
) -> Iterator[Diagnosis]:
    """Report a consumer that is blocked, or has failed or deleted entries."""
    first_id = member.health.first_id
    phrases = describe_obstacles(consumer, first_id)
    if consumer.failed:
        examples = describe_failed_entries(topic_source, consumer.failed, EXAMPLES_PER_KIND)
        phrases.append(f"has marked {describe_counts(consumer.failed)}: {'; '.join(examples)}")
    if not phrases:
        return
    needs_action = True
    if count_deleted_backlog(consumer, first_id):
        kind = "consumers whose next entries have been deleted"
    elif consumer.failed:
        kind = "consumers with failed entries"
    else:
        kind = "stuck consumers"
        needs_action = is_strict and is_running(consumer)  # A stopped one is judged by its delay.
    yield Diagnosis(
        member.url,
        f"the consumer {consumer.name} {', and '.join(phrases)}",
        advise(member.suggest, consumer, first_id),
        needs_no_action=not needs_action,
        kind=kind,
        cause="" if consumer.stuck_id is None else "blocked",
    )


def _diagnose_stopped(member: ProbedNode, consumer: replog.Consumer) -> Diagnosis:
    since = f" since {consumer.holder} stopped responding" if consumer.is_silent else ""
    backlog = f"{format_count(consumer.lag, 'entry')} left to process"
    return Diagnosis(
        member.url,
        f"the consumer {consumer.name} is not running{since}, with {backlog}",
        f"start the consumer. {offer_deletion(member, consumer.name)}",
        needs_no_action=True,
        kind="consumers that are not running",
    )


def _escalate_if_overdue(
    finding: Diagnosis, consumer: replog.Consumer, first_recent_id: int | None
) -> Diagnosis:
    """Make a stopped consumer need action, unless its next entry is known to be recent."""
    if first_recent_id is None:
        age = "for an unknown time"
    elif consumer.handled_id + 1 < first_recent_id:
        age = f"for over {DELAY_MAX}"
    else:
        return finding
    advice = finding.advice
    if consumer.stuck_id is None:
        advice += (
            f"\n  if the consumer runs on a schedule, add --allow-stopped {consumer.name} to this "
            "check"
        )
    return replace(
        finding,
        text=f"{finding.text}, {age}",
        advice=advice,
        needs_no_action=False,
        kind="stopped consumers that are overdue",
    )
