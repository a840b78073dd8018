"""Erase entries while a log is rewritten, so that the notary's proofs remain valid.

PURE. An erased entry keeps the hash of its Merkle tree leaf, and loses everything that holds the
entry's text or could confirm a guess of that text. docs/internals/storage-format.md specifies the
result.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from replog.client.consumer.waiting import DELETED_ERROR, parse_waiting
from replog.core.consumers import ConsumerState
from replog.core.types import EntryId
from replog.storage.format.batches import BatchSpan, iter_batch_spans
from replog.storage.format.entry_metadata import ERASED_MESSAGE, entry_salt, leaf_hashes
from replog.storage.format.lines import INGEST_KEY_PREFIX, encode_message
from replog.storage.format.trailers import (
    ERASED_SALT,
    NO_KEYS,
    Erasure,
    TrailerFields,
    parse_origin,
)

ERASED_ERROR: Final = "erased"
"""Replaces a consumer's error for an erased entry."""
REMOVED_ERROR: Final = "an erasure of other entries removed this error"
"""Replaces any other error. It differs, because that entry still needs its retry."""


@dataclass(frozen=True, slots=True)
class ErasurePlan:
    """The entries of one log that are to be erased.

    Attributes:
        ids: ascending. They may include entries that were erased before.
        unsalted_ids: those of `ids` that were stored without a salt, so that their leaf hash can
            confirm a guess.
        topics: the requested topics that have entries.
    """

    ids: Sequence[EntryId]
    unsalted_ids: Sequence[EntryId] = ()
    topics: frozenset[str] = frozenset()

    def affects(self, batch: BatchSpan) -> bool:
        """Return whether `erase_batch` changes the batch."""
        has_ingest_key = any(key.startswith(INGEST_KEY_PREFIX) for key in batch.keys.values())
        return has_ingest_key or bool(_ids_between(self.ids, batch.first_id, batch.last_id))

    def erase_batch(
        self, payload: bytes, batch: BatchSpan, messages: list[bytes], fields: TrailerFields
    ) -> tuple[list[bytes], TrailerFields]:
        """Return a batch's encoded `messages` and trailer `fields` without the planned entries."""
        erased_ids = _ids_between(self.ids, batch.first_id, batch.last_id)
        if not erased_ids:
            # An ingestion key is a hash of a whole request, which may span several batches.
            keys = {
                entry_id: key
                for entry_id, key in fields.keys.items()
                if not key.startswith(INGEST_KEY_PREFIX)
            }
            return messages, structs.replace(fields, keys=keys)
        messages = messages.copy()
        hashes = leaf_hashes(payload, batch)
        erased = dict(batch.erasure.leaf_hashes) if batch.erasure else {}
        for entry_id in erased_ids:
            erased[entry_id] = hashes[entry_id - batch.first_id].hex()
            messages[entry_id - batch.first_id] = ERASED_MESSAGE
        # Safety: the batch's salt must go. With it and the leaf hash, 10,000 guesses recover a PIN.
        # The salts that were derived from it reveal nothing about each other.
        origin = parse_origin(payload[batch.entries_stop : batch.stop])
        salts = []
        for entry_id in map(EntryId, range(batch.first_id, batch.last_id + 1)):
            salt = entry_salt(origin, batch.erasure, entry_id)
            if salt:
                salts.append(ERASED_SALT if entry_id in erased else salt)
        # Keys may be personal data, and the entries of one request share theirs.
        erasure = Erasure(erased, "".join(salts))
        return messages, structs.replace(fields, keys=NO_KEYS, salt=b"", erasure=erasure)


def erase_errors(consumer: ConsumerState, plan: ErasurePlan) -> ConsumerState:
    """Return `consumer` without its handlers' errors, any of which may quote any earlier message.

    The labels of waiting and deleted entries stay, because commands parse them. They quote nothing.
    """
    failed = dict(consumer.failed)
    for entry_id, error in consumer.failed.items():
        if error not in {ERASED_ERROR, DELETED_ERROR} and not parse_waiting(error):
            is_erased = bool(_ids_between(plan.ids, entry_id, entry_id))
            failed[entry_id] = ERASED_ERROR if is_erased else REMOVED_ERROR
    return structs.replace(consumer, failed=failed, stuck=None)


def quotes_nothing(error: str) -> bool:
    """Return whether a consumer's error is a label that replog wrote, rather than a handler."""
    labels = {ERASED_ERROR, REMOVED_ERROR, DELETED_ERROR}
    return error in labels or parse_waiting(error) is not None


def plan_erasure(
    segments: Iterable[bytes], ids: Collection[EntryId], topics: Collection[str]
) -> ErasurePlan:
    """Find the entries that have one of `ids` or `topics`.

    Args:
        segments: the verified contents of the log's files, in order.
    """
    requested_ids = sorted(ids)
    names = [encode_message(topic) + b":[" for topic in topics]
    found_ids: list[EntryId] = []
    unsalted_ids: list[EntryId] = []
    found_topics: set[str] = set()
    for payload in segments:
        may_have_topic = any(name in payload for name in names)
        for batch in iter_batch_spans(payload):
            selected = set(_ids_between(requested_ids, batch.first_id, batch.last_id))
            for topic, topic_ids in batch.topics.items() if may_have_topic else ():
                if topic in topics:
                    found_topics.add(topic)
                    selected.update(topic_ids)
            if selected:
                found_ids += sorted(selected)
                origin = parse_origin(payload[batch.entries_stop : batch.stop])
                if not entry_salt(origin, batch.erasure, batch.first_id):
                    unsalted_ids += sorted(selected)
    return ErasurePlan(found_ids, unsalted_ids, frozenset(found_topics))


def _ids_between(ids: Sequence[EntryId], first: EntryId, last: EntryId) -> Sequence[EntryId]:
    """Return those of the ascending `ids` that are from `first` to `last`, inclusive."""
    return ids[bisect_left(ids, first) : bisect_left(ids, last + 1)]
