"""Warn if a consumer's offset has passed entries with filters that did not select them.

That happens when two handlers share a name, and after a deliberate change of the filters. The two
cannot be told apart, so the consumer runs anyway.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

from replog.client.consumer.filter_summary import FilterSummary
from replog.client.consumer.options import ConsumeOptions
from replog.client.consumer.source import ConsumerSource, resolve_start
from replog.client.errors import ClientError, ClosedError
from replog.client.results import LeasedConsumer
from replog.client.wire import ConsistencyRequirement
from replog.topic_filter import TopicFilter, TopicPattern

SEARCH_FOR_S = 2.0
"""How long the search for a missed entry sends new requests. Delivery waits for the search."""
_PAGE_ENTRIES = 100

log = logging.getLogger("replog.consume")


@dataclass(frozen=True, slots=True)
class _Finding:
    """The first entry that may have been missed.

    Attributes:
        interruption: why the search ended at `first_id` without a match, or None after a match.
    """

    first_id: int
    interruption: str | None = None


async def warn_of_missed_entries(
    source: ConsumerSource, options: ConsumeOptions, stored: LeasedConsumer
) -> None:
    """Warn if `source` selects a retained entry that the offset has passed with other filters."""
    is_exactly_once = options.row_value is not None
    if options.after is not None and not is_exactly_once:
        return  # The application may keep a separate checkpoint for each filter.
    previous = FilterSummary.parse(stored.filters)
    if previous is None or previous.first_id > stored.handled_id:
        return
    where = source.search.where
    added = [pattern for pattern in source.topic.patterns if not previous.covers(pattern, where)]
    if not added:
        return
    retrier = replace(source.retrier, retry_for_s=SEARCH_FOR_S)
    added_source = replace(source, retrier=retrier, topic=TopicFilter.of(*added))
    finding = await _search(added_source, previous, stored.handled_id)
    if finding is None:
        return
    sentences = [_describe_finding(finding, stored)]
    if previous.first_id > 1:
        sentences.append(f"The entries before {previous.first_id} were not checked")
    sentences.append(
        _describe_remedies(stored.name, finding.first_id, is_exactly_once=is_exactly_once)
    )
    log.warning("%s", ". ".join(sentences))


async def _search(source: ConsumerSource, previous: FilterSummary, last_id: int) -> _Finding | None:
    """Search up to `last_id` for an entry of `source` that `previous` does not cover."""
    clock = source.retrier.transport.clock
    deadline = clock() + SEARCH_FOR_S
    consistency = ConsistencyRequirement(last_id, timeout_s=SEARCH_FOR_S)
    next_id = previous.first_id
    try:
        next_id = max(next_id, await resolve_start(source.retrier, "start", "start"))
        while next_id <= last_id:
            chunk = await source.read_page(next_id, _PAGE_ENTRIES, consistency)
            for entry in chunk.entries:
                # A new prefix also matches the topics that the previous filters had.
                is_covered = previous.covers(TopicPattern(entry.topic or ""), source.search.where)
                if entry.id <= last_id and not is_covered:
                    return _Finding(entry.id)
            next_id = chunk.scanned_id + 1
            if next_id <= last_id and clock() >= deadline:
                return _Finding(next_id, "ran out of time")
    except ClosedError:
        raise
    except ClientError as error:
        return _Finding(next_id, f"failed ({error})")
    return None


def _describe_finding(finding: _Finding, stored: LeasedConsumer) -> str:
    text = (
        f"consumer {stored.name} has moved its offset to {stored.handled_id} with other filters, "
        "so this handler may have missed entries"
    )
    if finding.interruption is None:
        return f"{text}, starting with entry {finding.first_id}"
    return (
        f"{text}. The search for such an entry {finding.interruption} at entry "
        f"{finding.first_id}, and had found none until then"
    )


def _describe_remedies(name: str, first_id: int, *, is_exactly_once: bool) -> str:
    """Recommend a separate name first, because a reset would repeat the other handler's work."""
    rename = (
        "A consumer has one offset for all topics. If two handlers share this name, give this "
        "handler a separate name"
    )
    replay = "If you have changed the filters on purpose and want the missed entries"
    if is_exactly_once:
        checkpoint = first_id - 1
        return (
            f"{rename}, with the checkpoint {checkpoint}. {replay}, set the checkpoint to "
            f"{checkpoint}. In both cases, first stop the consumer and undo the handler's work "
            f"after entry {checkpoint}, or that work is done twice"
        )
    return (
        f"{rename}, and start it with `--if-new {first_id}` (`if_new` in Python). {replay}, run "
        f"`replog consumers set {name} --from {first_id}`, which also repeats the processed entries"
    )
