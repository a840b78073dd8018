"""The consumer offsets of a backup."""

import pytest

from replog.core.consumers import ConsumerState
from replog.core.errors import DamagedLogError
from replog.tools.backup.offsets import (
    ConsumerOffset,
    OffsetSnapshot,
    encode_offsets,
    list_offsets,
    load_offsets,
)
from tests.storage.logs import DIRECTORY, disk_with


def test_consumer_that_passed_the_end_of_the_backup_skips_no_new_entry():
    snapshot = OffsetSnapshot("", 0, [ConsumerOffset("mailer", 12, {})])
    assert snapshot.consumers(10)["mailer"].handled_id == 10


def test_consumer_keeps_its_owner_and_only_the_failed_entries_that_are_restored():
    offset = ConsumerOffset("mailer", 12, {10: "kept", 11: "its id will be reused"}, "acme")
    consumer = OffsetSnapshot("", 0, [offset]).consumers(10)["mailer"]
    assert (consumer.owner, consumer.failed) == ("acme", {10: "kept"})


def test_changed_offset_is_refused_although_the_file_is_valid_json():
    data = encode_offsets(OffsetSnapshot("", 0, [ConsumerOffset("mailer", 12, {})]))
    disk = disk_with({f"{DIRECTORY}/consumers.json": data.replace(b":12,", b":13,")})
    with pytest.raises(DamagedLogError):
        load_offsets(disk, DIRECTORY)


def test_snapshot_of_a_rewritten_log_keeps_the_record_of_a_loss():
    consumers = {"mailer": ConsumerState(5, intact_id=7)}
    data = encode_offsets(OffsetSnapshot("", 0, list_offsets(consumers)))
    disk = disk_with({f"{DIRECTORY}/consumers.json": data})
    assert load_offsets(disk, DIRECTORY).consumers(10) == consumers
