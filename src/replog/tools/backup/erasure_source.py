"""Lock, verify and search the log that `replog erase` copies. Nothing here changes that log."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import ProgressLine
from replog.common.text import describe_ids
from replog.core.errors import DirectoryLockedError
from replog.core.types import EntryId
from replog.node.disk.directory import LOCK_NAME
from replog.storage.files import FileRange
from replog.tools.backup.erasure import ErasurePlan, plan_erasure
from replog.tools.backup.location import is_bucket
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.selection import Matches, Selection
from replog.tools.backup.source_check import (
    require_intact,
    verify_directory,
)
from replog.tools.backup.verification import VerifiedDirectory
from replog.tools.backup.view import DirectoryView


@contextmanager
def lock_source(location: str) -> Iterator[None]:
    """Keep nodes and backups out of a directory, which may be on a read-only disk."""
    with ExitStack() as cleanup:
        try:
            if not is_bucket(location):
                lock = DirectoryView().lock(os.path.join(location, LOCK_NAME))
                cleanup.enter_context(closing(lock))
        except FileNotFoundError:
            pass  # No process has used this copy.
        except DirectoryLockedError:
            fail(f"a node or a backup is running in {location}; stop it", ExitCode.ENVIRONMENT)
        except OSError as error:
            fail(f"{error.filename} cannot be locked: {error.strerror}", ExitCode.ENVIRONMENT)
        yield


def verify_source(location: str) -> VerifiedDirectory:
    """Fail unless the log is intact and has entries."""
    source = verify_directory(location)
    require_intact(source, RestorePoint())
    if not source.entries:
        fail(f"{location} holds no entries", ExitCode.NOT_FOUND)
    return source


def describe_extent(source: VerifiedDirectory) -> str:
    return f"{source.path} holds entries {source.first_id} to {source.head.last_id}"


def plan_entries(
    source: VerifiedDirectory, ids: Collection[int], topics: Collection[str]
) -> ErasurePlan:
    """Find the requested entries, and fail unless the log has each id and each topic."""
    holds = describe_extent(source)
    stored_ids = range(source.first_id, source.head.last_id + 1)
    missing_ids = [entry_id for entry_id in ids if entry_id not in stored_ids]
    if missing_ids:
        text = f"{holds}, which do not include {describe_ids(missing_ids)}"
        fail(f"{text}; nothing was erased", ExitCode.NOT_FOUND)
    with _reading_segments(source) as segments:
        plan = plan_erasure(segments, list(map(EntryId, ids)), topics)
    missing_topics = sorted(set(topics) - plan.topics)
    if missing_topics:
        names = " or ".join(json.dumps(topic, ensure_ascii=False) for topic in missing_topics)
        fail(f"{holds}, and none has the topic {names}; nothing was erased", ExitCode.NOT_FOUND)
    return plan


def find_matches(source: VerifiedDirectory, selection: Selection) -> Matches:
    """Search the log, and fail if it lacks one of the selection's ids or topics."""
    if selection.ids or selection.topics:
        plan_entries(source, selection.ids, selection.topics)
    with _reading_segments(source) as segments:
        return selection.search(segments, source.offsets)


@contextmanager
def _reading_segments(source: VerifiedDirectory) -> Iterator[Iterator[bytes]]:
    line = ProgressLine()

    def read_segments() -> Iterator[bytes]:
        for number, extent in enumerate(source.extents, 1):
            line.show(partial("searching segment {} of {}".format, number, len(source.extents)))
            yield source.disk.read(FileRange(extent.name, 0, extent.size))

    try:
        yield read_segments()
    finally:
        line.end()
