"""A stopped master in the directory `data`, with one entry per segment, and its backup."""

import os
from contextlib import closing

from replog.core.membership import Members
from replog.node.disk.directory import lock_directory, state_path
from replog.storage.files import PosixFilesystem, segment_name
from replog.storage.format.lines import encode_message
from replog.storage.format.listing import SegmentListing
from replog.storage.format.trailers import TrailerFields
from replog.storage.log import Log
from replog.storage.node_state import StoredNodeState, store_node_state
from replog.tools.backup.backup import Backup
from replog.tools.backup.location import open_store
from replog.tools.backup.source_check import verify_directory
from tests.storage.logs import LOG_ID, TIME_MS, listed_segments

MESSAGES = [
    '{"name":"M\\u00fcller"}',
    "Herr MÜLLER and Obermüller",
    "Obermüller",
    '{"user":42}',
    "another Müller",
    "nobody",
]


def append(*texts, **fields):
    """Add a segment to the master's directory `data`."""
    with closing(Log.open(PosixFilesystem(), "data", log_id=LOG_ID, segment_bytes_max=1)) as log:
        messages = [*map(encode_message, texts)]
        fields = TrailerFields(salt=os.urandom(16) if texts else b"", **fields)
        log.append(messages, epoch=1, committed_id=0, time_ms=TIME_MS, fields=fields)
        log.sync()
        log.store_durable_mark()


def write_state(epoch_owner):
    state = StoredNodeState(
        node_id="a", log_id=LOG_ID, role="master", epoch=1, epoch_owner=epoch_owner
    )
    store_node_state(PosixFilesystem(), state_path("data"), state)


def back_up(directory, location):
    log_id = verify_directory(directory).log_id
    with closing(Log.open(PosixFilesystem(), directory, log_id=log_id)) as log:
        segments = listed_segments(log)
    sizes = {segment.first: segment.bytes for segment in segments}

    def fetch(first, start):
        with open(f"{directory}/segments/{segment_name(first)}", "rb") as file:
            return file.read(sizes[first])[start:]

    Backup(open_store(location)).extend(SegmentListing(log_id=log_id, segments=segments), fetch)


def create_node(backup="backup", trim_to=4):
    lock_directory(PosixFilesystem(), "data").close()
    for message in MESSAGES:
        append(message)
    write_state("a/process")
    back_up("data", backup)
    append(members=Members(0, (), trim_to))
    for entry_id in range(1, trim_to):
        os.remove(f"data/segments/{segment_name(entry_id)}")
