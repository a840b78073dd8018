"""A volume without hard links, on which every read that meets the text `BAD BLOCK` fails."""

import errno
import os

_pread = os.pread


def _read(descriptor, size, offset):
    data = _pread(descriptor, size, offset)
    if b"BAD BLOCK" in data:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return data


def _refuse_link(*_):
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


os.pread, os.link = _read, _refuse_link
