"""Rewriting a backup as a new log."""

from replog.core.consumers import ConsumerState
from replog.core.types import EntryId
from replog.storage import rewriter as rewriting
from replog.storage.files import DataFiles
from replog.storage.rewriter import BackupRewriter, RestorePoint
from replog.storage.trailers import TrailerFields
from tests.storage.logs import DIRECTORY, LOG_ID, new_log


def test_restore_copies_only_the_consumers_that_a_batch_changes(monkeypatch):
    source, log = new_log(segment_bytes_max=10**6)
    idle = {f"idle-{number}": ConsumerState(EntryId(0)) for number in range(100)}
    busy = ({"busy": ConsumerState(EntryId(number))} for number in range(20))
    for changes in (idle, *busy, {"idle-7": None}):
        log.append(
            [b'"text"'], epoch=1, committed_id=0, time_ms=0, fields=TrailerFields(consumers=changes)
        )
    log.sync()
    copied, replace = [], rewriting.replace
    monkeypatch.setattr(
        rewriting, "replace", lambda old, **new: copied.append(type(old)) or replace(old, **new)
    )
    rewriter = BackupRewriter(DataFiles(source, DIRECTORY), LOG_ID, LOG_ID, RestorePoint())
    _, restored = new_log()

    restored.append_batches([*rewriter.batches()])

    assert restored.consumers.all == log.consumers.all
    assert copied.count(ConsumerState) == 100 + 20
