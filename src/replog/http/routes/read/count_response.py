"""The body of a count's response."""

from __future__ import annotations

from decimal import Decimal
from functools import cache
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from replog.node.monitoring.status import field_doc
from replog.node.reading.block_count import Aggregation
from replog.query.groups import INTERVALS, Grouping, GroupKey
from replog.query.sums import format_sum
from replog.query.tallies import Tally, largest_first


class InnerGroup(msgspec.Struct, frozen=True, gc=False):
    """Those entries of a group that have one value of the field `split`."""

    value: Annotated[object, field_doc("A string, a number, a boolean or null.")]
    count: Annotated[int, field_doc("The number of entries.")]
    sum: Annotated[str | UnsetType, field_doc("With `sum`, their sum as a decimal.")] = UNSET


class CountGroup(msgspec.Struct, gc=False):
    """The entries that have one value, or are in one interval."""

    value: Annotated[
        object,
        field_doc("A string, a number, a boolean, null, or the start of an interval in RFC 3339."),
    ]
    count: Annotated[int, field_doc("The number of entries.")]
    sum: Annotated[str | UnsetType, field_doc("With `sum`, their sum as a decimal.")] = UNSET
    missing: Annotated[
        int | UnsetType, field_doc("With `split`, how many of them are in no inner group.")
    ] = UNSET
    distinct: Annotated[int | UnsetType, field_doc("With `split`, the number of inner groups.")] = (
        UNSET
    )
    groups: Annotated[
        list[InnerGroup] | UnsetType, field_doc("With `split`, the largest inner groups first.")
    ] = UNSET


class EntryCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Exact counts of the entries that the filters select."""

    total: Annotated[int, field_doc("The number of matching entries.")]
    sum: Annotated[str | UnsetType, field_doc("With `sum`, their sum as a decimal.")] = UNSET
    missing: Annotated[int, field_doc("How many of the entries are in no group.")]
    distinct: Annotated[int, field_doc("The number of groups, before `limit`.")]
    complete: Annotated[bool, field_doc("False if the counts of `Link` must be added.")]
    trimmed: Annotated[bool, field_doc("The count starts where older entries were deleted.")]
    groups: Annotated[
        list[CountGroup], field_doc("The largest groups first, or the earliest intervals first.")
    ]


def describe_tally(
    tally: Tally,
    aggregation: Aggregation,
    limit: int | None,
    *,
    is_complete: bool,
    is_trimmed: bool,
) -> EntryCounts:
    return EntryCounts(
        total=tally.total,
        sum=UNSET if aggregation.sum_path is None else format_sum(tally.sum),
        missing=tally.missing,
        distinct=len(tally.groups.counts),
        complete=is_complete,
        trimmed=is_trimmed,
        groups=_describe_groups(tally, aggregation, limit),
    )


def _describe_groups(tally: Tally, aggregation: Aggregation, limit: int | None) -> list[CountGroup]:
    grouping = aggregation.grouping
    counts = tally.groups.counts
    sums = tally.groups.sums
    keys = sorted(counts) if grouping.per in INTERVALS else largest_first(counts)[:limit]
    groups = [
        CountGroup(msgspec.Raw(grouping.to_json(key)), counts[key], _format(sums.get(key)))
        for key in keys
    ]
    if aggregation.split_path is not None:
        inner_groups = _describe_inner_groups(tally, keys)
        for key, group in zip(keys, groups, strict=True):
            group.missing = tally.inner_missing.get(key, 0)
            group.distinct = len(inner_groups[key])
            group.groups = inner_groups[key]
    return groups


def _describe_inner_groups(tally: Tally, keys: list[GroupKey]) -> dict[GroupKey, list[InnerGroup]]:
    """Return the inner groups of each of `keys`."""
    counts = tally.inner_groups.counts
    sums = tally.inner_groups.sums
    groups: dict[GroupKey, list[InnerGroup]] = {key: [] for key in keys}

    @cache
    def value_of(inner_key: GroupKey) -> msgspec.Raw:
        return msgspec.Raw(Grouping().to_json(inner_key))

    for pair in tally.ordered_inner_keys():
        key, inner_key = pair
        if key in groups:
            groups[key].append(
                InnerGroup(value_of(inner_key), counts[pair], _format(sums.get(pair)))
            )
    return groups


def _format(amount: Decimal | None) -> str | UnsetType:
    return UNSET if amount is None else format_sum(amount)
