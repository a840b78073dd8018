"""Masters that lost their disk or have a rival, and secondaries of another log (R2, R3, R8, R9).

Each refusal must be reported, and no log may be truncated.
"""

import asyncio
import shutil

import pytest

from replog.core.effects import RefusalReason, Refused
from tests.support.nodes import Nodes, until

SECONDARIES = ("s1", "s2")


async def started(nodes):
    """Start the secondaries and then the master on their existing directories."""
    for name in SECONDARIES:
        await nodes.secondary(name)
    return await nodes.master(*SECONDARIES)


async def filled(nodes, count):
    """Start a cluster that holds `entry 1` to `entry count` on every node."""
    master = await started(nodes)
    await fill(master, 1, count)
    return master


async def fill(master, first, last):
    for number in range(first, last + 1):
        assert (await master.stored(f"entry {number}")).first_id == number


async def wait_until_all_committed(nodes):
    """Wait until every node has committed its whole log and recorded that on disk (P4).

    A node that stops earlier shows fewer entries until it has a master again (R7).
    """
    for node in nodes.running.values():
        point = await node.node.read_point()
        assert point.committed_id == node.node.head.last_id, point


async def stop_all(nodes):
    await wait_until_all_committed(nodes)
    for name in list(nodes.running):
        await nodes.stop(name)


def lines(count, *more):
    """Return the expected read output for `count` numbered entries followed by `more`."""
    texts = [*(f"entry {number}" for number in range(1, count + 1)), *more]
    return b"".join(
        f'{{"id":{number},"message":"{text}"}}\n'.encode() for number, text in enumerate(texts, 1)
    )


async def refused(master):
    """Wait until the master refuses appends, and return the refusal."""
    for _ in range(1000):
        outcome = await master.append("must not be stored", w=1, timeout_s=0)
        if isinstance(outcome, Refused):
            assert master.node.readiness(), "the reason is reported"
            return outcome
        await asyncio.sleep(0.02)
    raise AssertionError("the master still accepts appends")


async def assert_all_equal(nodes, expected):
    """Wait until every node shows `expected` and has byte-identical segments."""
    running = list(nodes.running.values())
    last_id = expected.count(b"\n")

    def is_visible_everywhere():
        """The writer thread syncs a batch slightly before the event loop learns of it."""
        points = [node.node.read_point_now() for node in running]
        return all(
            point is not None
            and point.committed_id == node.node.head.last_id == last_id
            and node.segments() == running[0].segments()
            for node, point in zip(running, points, strict=True)
        )

    await until(is_visible_everywhere, f"equal segments, shown up to {last_id}")
    for node in running:
        assert await node.read() == expected


# --- R9: the master lost its disk -----------------------------------------------------------


async def test_emptied_master_refuses_appends_when_secondaries_return_with_another_log(nodes):
    master = await filled(nodes, 5)
    await stop_all(nodes)
    shutil.rmtree(master.directory)
    master = await nodes.master(*SECONDARIES)
    stored = await master.stored("a new log, since nobody answered", w=1)
    assert stored.first_id == 1
    for name in SECONDARIES:
        await nodes.secondary(name)
    why = await refused(master)
    assert why.reason is RefusalReason.LOG_FOUND_ELSEWHERE
    assert "replog restore" in why.detail
    for name in SECONDARIES:
        assert await nodes.running[name].read() == lines(5), "a log was truncated"


# --- R8: adoption, epochs -------------------------------------------------------------------


def roll_back_log(master, older):
    """Replace the master's log with an older one, keeping node.json."""
    newest = (master.directory / "node.json").read_bytes()
    shutil.rmtree(master.directory)
    shutil.copytree(older, master.directory)
    (master.directory / "node.json").write_bytes(newest)


async def master_with_lost_tail(nodes, older):
    """Return a stopped master whose log ends at 5 while its stopped secondaries end at 10.

    `older` receives a copy of the master's directory at entry 5.
    """
    master = await filled(nodes, 5)
    await nodes.stop("master")
    shutil.copytree(master.directory, older)
    await fill(await nodes.master(*SECONDARIES), 6, 10)
    await stop_all(nodes)
    roll_back_log(master, older)
    return master


async def test_a_master_adopts_what_only_a_secondary_holds(nodes, tmp_path):
    """The master restarts without its tail and fetches it from a secondary."""
    await master_with_lost_tail(nodes, tmp_path / "older")
    await nodes.secondary("s1")
    master = await nodes.master(*SECONDARIES)
    await nodes.secondary("s2")
    assert (await master.stored("next")).first_id == 11
    await assert_all_equal(nodes, lines(10, "next"))


@pytest.mark.parametrize("has_appended", [False, True])
async def test_a_master_from_an_old_backup_loses_nothing(nodes, tmp_path, caplog, has_appended):
    """The master leads before its secondaries return, in an epoch that was already used.

    It moves to a higher epoch unless it has appended new entries (R8).
    """
    backup = tmp_path / "backup"
    master = await master_with_lost_tail(nodes, backup)
    shutil.copy(backup / "node.json", master.directory)
    master = await nodes.master(*SECONDARIES)
    await master.ready()
    if has_appended:
        assert (await master.stored("the other 6", w=1)).first_id == 6
    for name in SECONDARIES:
        await nodes.secondary(name)
    if has_appended:
        why = await refused(master)
        assert why.reason is RefusalReason.SUPERSEDED
        assert "restart this node so that it compares its log" in why.detail
        await nodes.stop("master")
        master = await nodes.master(*SECONDARIES)
        await until(lambda: "diverged" in master.link_states(), "the master has compared the logs")
        messages = [line.getMessage() for line in caplog.records]
        assert any(
            "diverged" in line and nodes.url(name) in line
            for line in messages
            for name in SECONDARIES
        )
        why = await refused(master)
        assert why.reason is RefusalReason.LOG_FOUND_ELSEWHERE
        assert "replog restore --from" in why.detail
        assert await nodes.running["s1"].read() == lines(10), "a log was truncated"
    else:
        await assert_all_equal(nodes, lines(10))
        assert (await master.stored("next")).first_id == 11


# --- R2, R3: node identity ------------------------------------------------------------------


async def test_a_copied_data_directory_never_counts_as_a_second_node(nodes, caplog):
    master = await filled(nodes, 3)
    ours, theirs = (nodes.running[name].directory for name in SECONDARIES)
    for name in SECONDARIES:
        await nodes.stop(name)
    shutil.rmtree(theirs)
    shutil.copytree(ours, theirs)
    for name in SECONDARIES:
        await nodes.secondary(name)
    assert (await master.stored("on two nodes", w=2)).first_id == 4
    await until(lambda: "refused" in master.link_states(), "the copy is refused")
    assert len((await master.stored_on_some("never on three", nodes=2)).acks) == 2
    url = nodes.url(SECONDARIES[master.link_states().index("refused")])
    messages = [line.getMessage() for line in caplog.records]
    assert any("same" in line and url in line for line in messages)


@pytest.mark.parametrize("has_made_its_log", [False, True])
async def test_secondary_of_another_log_is_refused_and_left_unchanged(
    nodes, tmp_path, caplog, has_made_its_log
):
    """Appends stop only if the master created its log in this run (R9).

    That master may have lost the log that the secondary has. An existing log continues without
    the secondary.
    """
    (tmp_path / "other").mkdir()
    async with Nodes(tmp_path / "other") as others:
        foreign = await others.secondary("s1")
        await (await others.master("s1")).stored("foreign")
        await wait_until_all_committed(others)
    master = await filled(nodes, 3)
    if not has_made_its_log:
        await nodes.stop("master")
        master = await nodes.master(*SECONDARIES)
    theirs = nodes.running["s2"].directory
    await nodes.stop("s2")
    shutil.rmtree(theirs)
    shutil.copytree(foreign.directory, theirs)
    await nodes.secondary("s2")
    await until(lambda: "diverged" in master.link_states(), "the link is closed")
    messages = [line.getMessage() for line in caplog.records]
    assert any(f"{nodes.url('s2')} holds log" in line for line in messages)
    if has_made_its_log:
        assert (await refused(master)).reason is RefusalReason.LOG_FOUND_ELSEWHERE
        assert await master.read() == lines(3)
    else:
        assert (await master.stored("here", w=2)).first_id == 4
        assert len((await master.stored_on_some("not on three", nodes=2)).acks) == 2
        assert await nodes.running["s1"].read() == lines(3, "here", "not on three")
    assert await nodes.running["s2"].read() == lines(0, "foreign")
