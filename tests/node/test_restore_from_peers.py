"""A restore from secondaries whose logs end at different points."""

import asyncio
import re
import shutil
from functools import partial

import pytest

from replog.core.consumers import CommitOffset, ConsumerState
from replog.core.messages import CommitUpdate
from replog.core.types import GENESIS, TAKE_OVER_EPOCH_STEP, EntryId, Epoch, node_id_from_owner
from replog.node.disk.directory import open_directory
from replog.node.startup import restore_from_peers
from replog.node.startup.restore_from_peers import RestoreError, restore, survey_donors
from tests.support.fake_master import FakeMaster, batch
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

SECONDARIES = ("ahead", "behind")
LINK_EPOCH = 4

batch_on_link = partial(batch, link_epoch=LINK_EPOCH)
from_each_secondary = pytest.mark.parametrize("source", SECONDARIES)


@pytest.fixture
def small_segments(monkeypatch):
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 2000)


async def start_cluster(nodes, *, entries):
    for name in SECONDARIES:
        await nodes.secondary(name)
    master = await nodes.master(*SECONDARIES)
    await master.linked()
    await master.ready()
    for number in range(entries):
        await master.stored(f"entry {number}", w="all")
    for name in SECONDARIES:
        await until(partial(has_committed, nodes.running[name], entries), f"{name} has committed")
    return master


def has_committed(running, id):
    return running.node.health().committed_id == id


async def set_offset(master, offset):
    """Write a batch without entries."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            outcome = await master.node.apply_consumer_command("mailer", CommitOffset(offset))
            if isinstance(outcome, ConsumerState):
                return
            await asyncio.sleep(0.01)


async def wait_until_caught_up(nodes, *names):
    master = nodes.running["master"].node
    secondaries = [nodes.running[name].node for name in names]
    await until(lambda: all(node.head == master.head for node in secondaries), "the logs are equal")


async def lose_master(nodes):
    """Delete the master's directory once "ahead" has its whole log, and return that log's end."""
    await wait_until_caught_up(nodes, "ahead")
    master = nodes.running["master"]
    await nodes.stop("master")
    shutil.rmtree(master.directory)
    return nodes.running["ahead"].node.head


async def assert_cluster_resumes(nodes, *, next_id):
    master = await nodes.master(*SECONDARIES)
    stored = await master.stored("resumed", w="all")
    assert stored.first_id == next_id
    await wait_until_caught_up(nodes, *SECONDARIES)


@from_each_secondary
@pytest.mark.parametrize("entries", [0, 2])
async def test_restore_includes_offsets_that_only_one_secondary_has(nodes, source, entries):
    master = await start_cluster(nodes, entries=entries)
    await nodes.stop("behind")
    await set_offset(master, EntryId(entries))
    end = await lose_master(nodes)
    behind = await nodes.secondary("behind")
    assert behind.node.head.last_id == end.last_id
    assert behind.node.head != end

    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=entries + 1)


@from_each_secondary
async def test_restore_accepts_a_secondary_that_missed_offsets_and_entries(nodes, source):
    master = await start_cluster(nodes, entries=2)
    await nodes.stop("behind")
    await set_offset(master, EntryId(2))
    await master.stored("later", w=2)
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=4)


def after_survey(monkeypatch, action):
    """Run `action` after a restore has selected its donors, and before it copies the log."""

    async def survey_and_act(*arguments, **options):
        survey = await survey_donors(*arguments, **options)
        await action()
        return survey

    monkeypatch.setattr(restore_from_peers, "survey_donors", survey_and_act)


async def test_restore_fails_if_it_loses_the_only_secondary_with_an_offset(nodes, monkeypatch):
    master = await start_cluster(nodes, entries=2)
    await nodes.stop("behind")
    await set_offset(master, EntryId(2))
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    with monkeypatch.context() as patch:
        after_survey(patch, partial(nodes.stop, "ahead"))
        with pytest.raises(RestoreError, match=r"offsets, was not copied .* repeat"):
            await restore(nodes.url("behind"), str(master.directory))
    await nodes.secondary("ahead")
    assert await restore(nodes.url("behind"), str(master.directory)) == end


async def test_restore_continues_from_an_equal_secondary_if_it_loses_the_first(nodes, monkeypatch):
    master = await start_cluster(nodes, entries=2)
    await set_offset(master, EntryId(2))
    await wait_until_caught_up(nodes, "behind")
    end = await lose_master(nodes)

    after_survey(monkeypatch, partial(nodes.stop, "ahead"))
    assert await restore(nodes.url("ahead"), str(master.directory)) == end


async def test_restore_ends_at_the_first_response_that_passes_its_target(
    nodes, tmp_path, monkeypatch
):
    """A master that keeps storing offsets must not keep the restore running."""
    master = await start_cluster(nodes, entries=2)
    fetch_batches = restore_from_peers._fetch_batches
    offsets = [EntryId(2), EntryId(1)]

    async def fetch_after_new_offset(*arguments):
        await set_offset(master, offsets.pop())
        await wait_until_caught_up(nodes, *SECONDARIES)
        return await fetch_batches(*arguments)

    monkeypatch.setattr(restore_from_peers, "_fetch_batches", fetch_after_new_offset)
    head = await restore(nodes.url("ahead"), str(tmp_path / "restored"), force=True)
    assert head == master.node.head
    assert offsets == [2]


@pytest.mark.parametrize("has_lost_its_disk", [False, True])
async def test_restore_accepts_a_secondary_whose_entries_the_other_has_trimmed(
    nodes, small_segments, has_lost_its_disk
):
    master = await start_cluster(nodes, entries=2)
    behind = nodes.running["behind"]
    await nodes.stop("behind")
    if has_lost_its_disk:
        shutil.rmtree(behind.directory)
    for number in range(28):
        await master.stored(f"more {number}", w=2)
    first_id = master.node.trim(EntryId(30))
    assert first_id > 3
    await until(lambda: nodes.running["ahead"].node.first_id == first_id, "the log is trimmed")
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    source = "ahead" if has_lost_its_disk else "behind"  # An empty node knows no members.
    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=31)


@pytest.mark.parametrize(("source", "later_entries"), [("ahead", 0), ("ahead", 1), ("behind", 1)])
async def test_restore_accepts_a_secondary_that_ends_where_the_trimmed_log_starts(
    nodes, small_segments, source, later_entries
):
    master = await start_cluster(nodes, entries=1)
    await master.stored("fills the segment " * 200, w="all")
    await until(partial(has_committed, nodes.running["behind"], 2), "the entry is committed")
    await nodes.stop("behind")
    await set_offset(master, EntryId(2))
    for _ in range(later_entries):
        await master.stored("later", w=2)
    assert master.node.trim(EntryId(3)) == 3
    await until(lambda: nodes.running["ahead"].node.first_id == 3, "the log is trimmed")
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=3 + later_entries)


# --- logs that cannot be compared ---------------------------------------------------------------

with_and_without_force = pytest.mark.parametrize("force", [False, True])


async def fill_and_trim(nodes, master, *, w):
    """Extend the log to entry 30, and trim it on every running node."""
    while master.node.head.last_id < 30:
        await master.stored("filler", w=w)
    first_id = master.node.trim(EntryId(30))
    assert first_id > 6
    running = nodes.running.values()
    await until(lambda: all(one.node.first_id == first_id for one in running), "the log is trimmed")


async def restart_master(nodes, *secondaries, **options):
    await nodes.stop("master")
    master = await nodes.master(*secondaries, **options)
    await master.ready()
    return master


async def promote_by_mistake(nodes, *, master_takes_over=False):
    """Let "ahead" trim a log of its own, while the master stores entries 3 and 4 on "behind".

    The master is lost afterwards. Return its directory, and the end of its log.
    """
    await start_cluster(nodes, entries=2)
    for name in ("master", *SECONDARIES):
        await nodes.stop(name)
    await (await nodes.master(name="ahead", take_over=True)).ready()
    await nodes.stop("ahead")
    second_master = await nodes.master(name="ahead")
    await second_master.ready()
    await fill_and_trim(nodes, second_master, w=1)
    await nodes.stop("ahead")

    behind = await nodes.secondary("behind")
    master = await nodes.master("behind", take_over=master_takes_over)
    await master.ready()
    await master.stored("paid 3", "paid 4", w=2)
    await until(partial(has_committed, behind, 4), "the entries are committed")
    await restart_master(nodes, *SECONDARIES)
    await until(lambda: nodes.running["master"].link_states()[1] == "streaming", "it has joined")
    await nodes.stop("master")
    shutil.rmtree(master.directory)
    ahead = await nodes.secondary("ahead")
    assert ahead.node.head.position > behind.node.head.position
    return str(master.directory), behind.node.head


async def refusal_of(nodes, source, directory, *, force):
    with pytest.raises(RestoreError, match="cannot tell which log is right") as refusal:
        await restore(nodes.url(source), directory, force=force)
    return str(refusal.value)


@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize("master_takes_over", [False, True])
@pytest.mark.parametrize(
    ("source", "force"), [("behind", False), ("behind", True), ("ahead", False)]
)
async def test_restore_refuses_a_second_masters_trimmed_log_and_says_how_to_keep_the_other(
    nodes, source, force, master_takes_over
):
    directory, end = await promote_by_mistake(nodes, master_takes_over=master_takes_over)
    message = await refusal_of(nodes, source, directory, force=force)

    advice = re.search(r"stop (\S+), move its data directory away, .* `--from (\S+)`", message)
    assert advice[1] == nodes.url("ahead")
    wrong_directory = nodes.running["ahead"].directory
    await nodes.stop("ahead")
    shutil.rmtree(wrong_directory)
    await nodes.secondary("ahead")
    assert await restore(advice[2], directory) == end
    await assert_cluster_resumes(nodes, next_id=5)
    assert b"paid 4" in await nodes.running["master"].read()


@pytest.mark.usefixtures("small_segments")
@with_and_without_force
async def test_restore_says_how_to_keep_a_log_that_was_restored_and_trimmed(nodes, force):
    master = await start_cluster(nodes, entries=2)
    directory = str(master.directory)
    await nodes.stop("behind")
    await lose_master(nodes)
    await restore(nodes.url("ahead"), directory, force=True)
    master = await nodes.master(*SECONDARIES)
    await master.ready()
    await fill_and_trim(nodes, master, w=2)
    end = await lose_master(nodes)
    await nodes.secondary("behind")
    message = await refusal_of(nodes, "behind", directory, force=force)

    advised_url = re.search(r"`--from (\S+) --force`", message)[1]
    surveys = []
    assert await restore(advised_url, directory, force=True, surveyed=surveys.append) == end
    assert [survey.ignored_urls for survey in surveys] == [(nodes.url("behind"),)]
    await assert_cluster_resumes(nodes, next_id=31)


@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize("was_restored", [False, True])
async def test_restore_accepts_a_secondary_that_missed_a_restart_and_a_trim(nodes, was_restored):
    master = await start_cluster(nodes, entries=2)
    directory = str(master.directory)
    if was_restored:
        await lose_master(nodes)
        await restore(nodes.url("ahead"), directory)
        await assert_cluster_resumes(nodes, next_id=3)
    await nodes.stop("behind")
    master = await restart_master(nodes, *SECONDARIES)
    await fill_and_trim(nodes, master, w=2)
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    surveys = []
    assert await restore(nodes.url("behind"), directory, surveyed=surveys.append) == end
    assert [survey.donors[0].url for survey in surveys] == [nodes.url("ahead")]
    await assert_cluster_resumes(nodes, next_id=31)


@pytest.mark.usefixtures("small_segments")
async def test_restore_refuses_a_second_masters_log_whose_node_has_met_the_first_master(nodes):
    directory, _ = await promote_by_mistake(nodes, master_takes_over=True)
    members = ("http://127.0.0.1:1", *map(nodes.url, SECONDARIES))
    async with await FakeMaster.connect(nodes.url("behind")) as link:
        hello = link.hello
    async with await FakeMaster.connect(nodes.url("ahead")) as link:
        await link.welcome(
            epoch=hello.epoch + 5,
            node_id=node_id_from_owner(hello.epoch_owner),
            log_id=hello.log_id,
            members=members,
        )

    await refusal_of(nodes, "behind", directory, force=False)


# --- scripted logs ------------------------------------------------------------------------------


async def commit_batches(
    nodes, name, *batches, secondaries=SECONDARIES, epoch=LINK_EPOCH, committed_id=None
):
    """Give a new secondary these batches, and commit them all, or those up to `committed_id`."""
    secondary = await nodes.secondary(name)
    members = ("http://127.0.0.1:1", *map(nodes.url, secondaries))
    last_id = committed_id or batches[-1].head.last_id
    async with await FakeMaster.connect(nodes.url(name)) as master:
        await master.welcome(epoch=epoch, members=members)
        await master.stream()
        for message in batches:
            await master.send(message)
            await master.acknowledged(message.head)
        await master.send(CommitUpdate(Epoch(epoch), last_id))
        await until(partial(has_committed, secondary, last_id), f"{name} has committed")


@from_each_secondary
async def test_restore_accepts_logs_that_differ_only_in_empty_batches(nodes, tmp_path, source):
    shared = batch_on_link(GENESIS, "shared")
    newer = batch_on_link(shared.head, epoch=3)
    await commit_batches(nodes, "ahead", shared, newer)
    await commit_batches(nodes, "behind", shared, batch_on_link(shared.head, epoch=2))

    assert await restore(nodes.url(source), str(tmp_path / "restored")) == newer.head


@from_each_secondary
@pytest.mark.parametrize(
    "newer_messages",
    [
        pytest.param((), id="the newer log lacks the entry"),
        pytest.param(("other",), id="the newer log has another entry"),
        pytest.param(("other", "later"), id="the newer log has no batch end at the entry"),
    ],
)
async def test_restore_refuses_a_committed_entry_that_the_newer_log_does_not_have(
    nodes, tmp_path, source, newer_messages
):
    shared = batch_on_link(GENESIS, "shared")
    newer = batch_on_link(shared.head, *newer_messages, epoch=3)
    await commit_batches(nodes, "ahead", shared, newer, batch_on_link(newer.head, epoch=4))
    older = batch_on_link(shared.head, "committed")
    await commit_batches(nodes, "behind", shared, older, batch_on_link(older.head, epoch=2))

    with pytest.raises(RestoreError, match="different entries under the same id"):
        await restore(nodes.url(source), str(tmp_path / "restored"))


@with_and_without_force
async def test_restore_refuses_secondaries_that_differ_after_the_end_of_the_named_one(
    nodes, tmp_path, force
):
    commit = partial(commit_batches, nodes, secondaries=("behind", "newer", "older"))
    shared = batch_on_link(GENESIS, "shared")
    older = batch_on_link(shared.head, "committed")
    await commit("behind", shared)
    await commit("newer", shared, batch_on_link(shared.head, "other", epoch=2))
    await commit("older", shared, older)
    target = str(tmp_path / "restored")

    conflict = f"{nodes.url('newer')} and {nodes.url('older')} have committed different entries"
    with pytest.raises(RestoreError, match=conflict):
        await restore(nodes.url("behind"), target, force=force)
    assert await restore(nodes.url("older"), target, force=True) == older.head


async def test_restore_queries_a_member_that_the_second_master_did_not_list(nodes, tmp_path):
    commit = partial(commit_batches, nodes, secondaries=("behind", "newer", "older"))
    shared = batch_on_link(GENESIS, "shared")
    await commit("behind", shared)
    await commit("older", shared, batch_on_link(shared.head, "committed"))
    later_batch = partial(batch, link_epoch=LINK_EPOCH + 1)
    other_log = later_batch(GENESIS, "shared"), later_batch(shared.head, "other", epoch=2)
    await commit("newer", *other_log, secondaries=("newer",), epoch=LINK_EPOCH + 1)

    with pytest.raises(RestoreError, match="different entries under the same id"):
        await restore(nodes.url("behind"), str(tmp_path / "restored"))


@with_and_without_force
async def test_restore_refuses_a_take_over_that_replaced_entries_of_unknown_commit(
    nodes, tmp_path, force
):
    """The master acknowledged entry 2, and was lost before it sent the commit index."""
    shared = batch_on_link(GENESIS, "shared")
    await commit_batches(
        nodes, "behind", shared, batch_on_link(shared.head, "paid"), committed_id=1
    )
    epoch = LINK_EPOCH + TAKE_OVER_EPOCH_STEP
    later_batch = partial(batch, link_epoch=epoch)
    other_log = later_batch(GENESIS, "shared"), later_batch(shared.head, "other", epoch=epoch)
    await commit_batches(nodes, "ahead", *other_log, epoch=epoch)

    await refusal_of(nodes, "behind", str(tmp_path / "restored"), force=force)


async def test_restore_names_an_unreachable_member_when_it_advises_force(nodes, tmp_path):
    """Only "stopped" has entry 3, so the advice alone would lose that entry."""
    commit = partial(commit_batches, nodes, secondaries=("behind", "ahead", "stopped"))
    shared = batch_on_link(GENESIS, "shared")
    await commit("behind", shared, batch_on_link(shared.head, "never committed"), committed_id=1)
    epoch = LINK_EPOCH + TAKE_OVER_EPOCH_STEP
    later_batch = partial(batch, link_epoch=epoch)
    log = [later_batch(GENESIS, "shared"), later_batch(shared.head, "other", epoch=epoch)]
    newest = later_batch(log[-1].head, "paid", epoch=epoch)
    await commit("ahead", *log, epoch=epoch)
    await commit("stopped", *log, newest, epoch=epoch)
    await nodes.stop("stopped")
    target = str(tmp_path / "restored")

    message = await refusal_of(nodes, "behind", target, force=False)
    assert f"first start {nodes.url('stopped')}" in message
    surveys = []
    await restore(nodes.url("ahead"), str(tmp_path / "short"), force=True, surveyed=surveys.append)
    assert surveys[0].ignored_urls == (nodes.url("behind"), nodes.url("stopped"))

    await nodes.secondary("stopped")
    assert await restore(nodes.url("ahead"), target, force=True) == newest.head
