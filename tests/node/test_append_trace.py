"""What the master logs about appends at the default level."""

import logging

from replog.core.effects import LogEvent
from replog.node.monitoring import append_trace
from tests.support.nodes import until


async def test_appends_are_logged_without_their_text_except_under_load(nodes, caplog, monkeypatch):
    caplog.set_level(logging.INFO, logger="replog")
    monkeypatch.setattr(append_trace, "BATCHES_IN_A_ROW_MAX", 3)
    monkeypatch.setattr(append_trace, "PAUSE_S", 3600)

    def records(event):
        return [record for record in caplog.records if getattr(record, "event", "") == event]

    await nodes.secondary("s1")
    await nodes.secondary("s2", delay=0.05)
    master = await nodes.master("s1", "s2")
    await master.stored("secret")
    acks = {record.peer: record for record in records(LogEvent.ENTRY_ACKNOWLEDGED)}
    assert acks.keys() == {nodes.url("s1"), nodes.url("s2")}
    assert acks[nodes.url("s2")].elapsed_ms >= 50

    for _ in range(9):
        await master.stored("secret", w=1)
    assert len(records(LogEvent.APPENDS_NOT_LOGGED)) == 1
    await until(lambda: not master.node._driver._enabled_traces, "events bypass the trace")

    monkeypatch.setattr(append_trace, "PAUSE_S", 0)
    await until(lambda: master.node._driver._enabled_traces, "the pause is noticed")
    await master.stored("secret", "secret")
    assert [record.entry_id for record in records(LogEvent.ENTRY_STORED)] == [1, 2, 3, 12]
    assert "entries 11 to 12: stored on the master after" in caplog.text
    assert "secret" not in caplog.text
