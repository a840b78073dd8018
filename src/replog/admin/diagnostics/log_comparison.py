"""Compares the committed logs of two nodes.

An entry's ETag contains a hash that covers the whole log up to it. Equal tags on two nodes
therefore mean equal prefixes, and a binary search finds the first difference among a billion
entries with thirty requests per node.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import replog
from replog.admin.nodes.node_client import Endpoints, NodeClient
from replog.common.exit_codes import CommandError

PAGE_ENTRIES = 1000

DIVERGED_LOG_ADVICE = (
    "keep both directories, and decide which log is the right one; then stop the other node, "
    "move its directory away and start that node as a secondary, so that it copies the log again. "
    "If the master has the wrong log, follow docs/operations/troubleshooting.md#logs-have-diverged "
    "instead"
)


@dataclass(frozen=True, slots=True)
class LogComparison:
    """The comparison of one node's committed log with that of a reference node.

    Attributes:
        relation: a description of the result.
        same_up_to: the last id up to which the logs are known to be equal.
        first_difference: the first id at which they differ; None if they do not.
        lines: the reference's entry and this node's at that id; None if the entries are equal.
        is_incomplete: a request failed, and `relation` says why.
    """

    url: str
    reference_url: str
    relation: str
    same_up_to: int
    first_difference: int | None = None
    lines: tuple[str, str] | None = None
    is_different: bool = False
    is_incomplete: bool = False
    advice: str = DIVERGED_LOG_ADVICE


def compare_logs(
    endpoints: Endpoints, reference: replog.NodeStatus, other: replog.NodeStatus
) -> LogComparison:
    """Compare the committed entries of two nodes. Uncommitted entries are ignored."""
    common = min(reference.committed_id, other.committed_id)
    log_ids = {reference.first_log_id, other.first_log_id} - {None}
    is_other_log = len(log_ids) == 2
    comparison = partial(LogComparison, other.url, reference.url)
    try:
        with (
            endpoints.node(reference.url) as reference_node,
            endpoints.node(other.url) as other_node,
        ):
            # A token for some topics must be refused. Other reads would give it a part of the log.
            reference_node.request("GET", "/logs?topic=*&limit=0")
            pair = _NodePair(reference_node, other_node, max(reference.first_id, other.first_id))
            if is_other_log:
                return _compare_unrelated_logs(pair, common)
            if common < pair.first_id:
                return comparison("nothing to compare", 0)
            if not pair.is_equal_up_to(common):
                return _find_divergence(pair, common)
    except CommandError as error:
        if is_other_log:  # The ids prove that, even if a node serves no entries yet.
            return comparison("another log", 0, is_different=True)
        return comparison(f"not compared: {error}", 0, is_incomplete=True)
    if other.head == reference.head:
        return comparison("identical", common)
    return comparison(f"the same up to id {common}", common)


@dataclass(frozen=True, slots=True)
class _NodePair:
    reference: NodeClient
    other: NodeClient
    first_id: int

    def is_equal_up_to(self, id_: int) -> bool:
        """Return whether the logs are equal up to the end of the batch that holds `id_`."""
        return _fetch_etag(self.reference, id_) == _fetch_etag(self.other, id_)

    def first_difference(self, first: int, last: int) -> tuple[int, str, str] | None:
        """Return the first differing id from `first` to `last`, with both nodes' entries."""
        while first <= last:
            size = min(PAGE_ENTRIES, last - first + 1)
            ours = _fetch_entries(self.reference, first, size)
            theirs = _fetch_entries(self.other, first, size)
            for index, (line, other) in enumerate(zip(ours, theirs, strict=True)):
                if line != other:
                    return first + index, line, other
            first += size
        return None


def _find_divergence(pair: _NodePair, common: int) -> LogComparison:
    """Find the first differing entry of two logs that are known to differ at the id `common`."""
    # Binary search. The logs are equal up to the id `same`, and differ at the id `different`.
    same = pair.first_id - 1
    different = common
    while different - same > 1:
        middle = (same + different) // 2
        if pair.is_equal_up_to(middle):
            same = middle
        else:
            different = middle
    difference = pair.first_difference(different, common)
    if difference is None:
        text = (
            "its entries are identical, but their batches (epoch, time, keys) differ from id "
            f"{different}"
        )
        return _differing_comparison(pair, f"{text} on", same, different, None)
    id_, ours, theirs = difference
    return _differing_comparison(pair, f"differs from id {id_} on", same, id_, (ours, theirs))


def _compare_unrelated_logs(pair: _NodePair, common: int) -> LogComparison:
    difference = pair.first_difference(pair.first_id, common)
    if difference is None:
        return _differing_comparison(
            pair, f"another log, with the same entries up to id {common}", 0, None, None
        )
    id_, ours, theirs = difference
    return _differing_comparison(
        pair, f"another log; differs from id {id_} on", 0, id_, (ours, theirs)
    )


def _differing_comparison(
    pair: _NodePair, relation: str, same: int, first: int | None, lines: tuple[str, str] | None
) -> LogComparison:
    return LogComparison(
        pair.other.url, pair.reference.url, relation, same, first, lines, is_different=True
    )


def _fetch_etag(node: NodeClient, id_: int) -> str:
    """Return the ETag without its log id, which differs on a node that has missed a take-over."""
    etag = node.request("HEAD", f"/logs/{id_}").headers.get("etag", "")
    return etag.partition(".")[2]


def _fetch_entries(node: NodeClient, first: int, size: int) -> list[str]:
    path = f"/logs?from={first}&limit={size}"
    return node.request("GET", path, accept="application/x-ndjson").body.decode().splitlines()
