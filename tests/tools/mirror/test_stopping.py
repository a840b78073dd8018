"""A signal stops the mirror by cancelling its task."""

import asyncio
from unittest.mock import Mock

import pytest

from replog.tools.mirror.jetstream import TargetStream


async def test_flush_is_cancelled_even_if_an_acknowledgement_has_just_arrived():
    changed = asyncio.Event()
    stream = TargetStream(Mock(is_closed=False), "log", changed, [])
    stream._pending_sizes.append(1)
    flushing = asyncio.create_task(stream.flush())
    await asyncio.sleep(0)
    stream._pending_sizes.clear()
    changed.set()
    flushing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await flushing
