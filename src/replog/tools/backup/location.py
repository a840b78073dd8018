"""Where a backup is: a directory, or `s3://BUCKET/PREFIX`. Only a bucket imports botocore."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from replog.common.command_line import reject_url
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.text import mask_url_credentials, printable

if TYPE_CHECKING:
    from replog.tools.backup.backup import BackupStore
    from replog.tools.backup.bucket import Bucket
    from replog.tools.backup.view import BackupView

BUCKET_SCHEME: Final = "s3://"
_BUCKET_URL_PATTERN = re.compile(r"s3://[A-Za-z0-9._-]+(/(?!\.\.?(/|$))[^/?#]+)*")
_EXPECTED: Final = "a directory or s3://BUCKET/PREFIX"


def is_bucket(location: str) -> bool:
    return location.startswith(BUCKET_SCHEME)


def parse_location(text: str) -> str:
    """Return a directory unchanged, or a bucket without a final slash. Raises: CommandError."""
    if not is_bucket(text):
        reject_url(text, _EXPECTED)
        return text
    if not _BUCKET_URL_PATTERN.fullmatch(url := text.rstrip("/")):
        fail(f'got "{mask_url_credentials(text)}", expected {_EXPECTED}', ExitCode.USAGE)
    return url


def absolute_location(location: str) -> str:
    """Return a location for display, in a form that does not depend on the working directory."""
    return location if is_bucket(location) else printable(os.path.abspath(location))


def sibling_location(location: str, suffix: str) -> str:
    """Return a location for another backup, in the same bucket or parent directory."""
    is_whole_bucket = is_bucket(location) and location.count("/") == BUCKET_SCHEME.count("/")
    return f"{location.rstrip('/')}{'/' if is_whole_bucket else '-'}{suffix}"


def open_view(location: str) -> BackupView:
    """Open a location for reading. Raises: BucketError, CommandError."""
    if not is_bucket(location):
        from replog.tools.backup.view import DirectoryView

        return DirectoryView()
    from replog.tools.backup.bucket_backup import BucketView

    view = BucketView(_open_bucket(location))
    if not view.exists(f"{location}/segments"):
        fail(f"there is no backup in {location}", ExitCode.ENVIRONMENT)
    return view


def open_store(location: str) -> BackupStore:
    """Open a location for writing. The caller must lock a directory. Raises: BucketError."""
    if not is_bucket(location):
        from replog.storage.files import PosixFilesystem
        from replog.tools.backup.backup import DirectoryStore

        return DirectoryStore(PosixFilesystem(), location)
    from replog.tools.backup.bucket_backup import BucketStore

    return BucketStore(_open_bucket(location), print_note)


def _open_bucket(url: str) -> Bucket:
    from replog.tools.backup.bucket import Bucket

    bucket = Bucket(url)
    bucket.on_retry = lambda error: print_note(f"{error}; retrying")
    bucket.on_slow_upload = lambda warning: print_note(f"{warning}; still trying")
    return bucket
