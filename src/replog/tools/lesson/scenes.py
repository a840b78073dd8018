"""The scenes of the lesson: the captions, and the actions on the cluster between them.

Each call of `narrate` waits for the presenter. The nodes do not wait, so `until` names the picture
that the caption describes, and the animation stops there. The order of frames varies between runs,
so a condition should stay true once it is met.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from replog.tools.lesson.cluster_control import ClusterControl, format_duration
from replog.tools.lesson.recording import DisplayedCluster, PictureCondition

DELAY_S: Final = 3


class Narrator(Protocol):
    """Shows a caption when the presenter presses Next. See `Lesson.narrate`."""

    async def __call__(self, text: str, until: PictureCondition | None = None) -> None: ...


class UnexpectedOutcomeError(Exception):
    """The setup of a scene had the wrong outcome, so the player must repeat it.

    Raise it only before the first caption, while the audience has seen nothing.
    """


class Scene(NamedTuple):
    """A scene's title and script. At the start, all nodes are up and have the same log."""

    title: str
    play: Callable[[Narrator, ClusterControl], Awaitable[None]]


async def log_replication(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    n = len(cluster.ports)
    await narrate(
        f"{_number_word(n).capitalize()} nodes keep the same log. "
        f"{cluster.name(master)} is the master (leader); the others are secondaries (followers)."
    )
    await narrate(
        "A client sends an entry to the master. The master appends it with the current epoch "
        f"(term), {cluster.epoch(master)}.",
        until=_is_appended,
    )
    cluster.in_background(cluster.append("coffee", master))
    await narrate("The master replicates the entry to the secondaries.", until=_is_received)
    await narrate("Each secondary writes it to disk and acknowledges it.", until=_is_acknowledged)
    await narrate(
        f"A quorum, at least {_quorum_text(n)} nodes, has the entry. Now it is committed, and the "
        "client gets its response."
    )


async def write_concern(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    others = cluster.secondaries
    n = len(cluster.ports)
    slow = others[-1]
    quorum = n // 2 + 1
    name = cluster.name(slow)
    await narrate(
        f"{name} is slow: it stores every entry {DELAY_S} seconds late.", until=_is_delayed
    )
    await cluster.delay(slow, DELAY_S)
    await narrate(
        f"With write concern w={quorum}, an append waits for {_number_word(quorum)} nodes. "
        f"{name} does not delay it.",
        until=_has_outcomes(1),
    )
    await cluster.append("tea", master, label=f"tea, w={quorum}", w=quorum)
    await narrate(f"With w={n}, an append waits for all {_number_word(n)} nodes, including {name}.")
    await cluster.append("cake", master, label=f"cake, w={n}", w=n)
    await narrate(f"Now every secondary is slow. Even w=1 waits {DELAY_S} seconds. Why?")
    for url in others:
        await cluster.delay(url, DELAY_S)
    await cluster.append("soup", master, label="soup, w=1", w=1)
    await narrate(
        "An entry on only one node can be lost in a failover. "
        "The master responds only after a quorum has it."
    )


async def secondary_failure(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    failed = cluster.secondaries[-1]
    n = len(cluster.ports)
    name = cluster.name(failed)
    await narrate(f"{name} is a secondary. What happens if it crashes?")
    await narrate(f"{name} crashes.", until=_are_down(name))
    cluster.kill(failed)
    await narrate(
        f"Appends are still committed, because a quorum needs only {_quorum_text(n)} nodes."
    )
    for text in ("toast", "juice"):
        await cluster.append(text, master)
    await narrate(f"{name} restarts. The master sends it the entries that it missed.")
    cluster.restart(failed)
    await cluster.wait_until(lambda: cluster.has_committed(failed, cluster.last_id(master)))


async def leader_election(narrate: Narrator, cluster: ClusterControl) -> None:
    failed = cluster.master
    others = cluster.secondaries
    old = cluster.name(failed)
    await narrate(f"{old} is the master and sends heartbeats. What happens if it crashes?")
    await narrate(f"{old} crashes, and its heartbeats stop.", until=_are_down(old))
    cluster.kill(failed)
    appending = cluster.in_background(cluster.append("pizza", others[0]))
    await narrate("There is no master, so an append has to wait.", until=_has_requests(1))
    await cluster.wait_until(lambda: cluster.master not in {"", failed})
    new = cluster.name(cluster.master)
    epoch = cluster.epoch(cluster.master)
    campaign = cluster.recording.first_frame(lambda picture: picture.node(new).epoch == epoch)
    await narrate(
        f"{old}'s connections close, which shortens the election timeout. "
        f"{new}'s timer expires after {format_duration(campaign.elapsed_ms / 1000)}. "
        f"{new} starts epoch {epoch} as a candidate and requests votes.",
        until=lambda picture: picture.node(new).epoch == epoch,
    )
    ballot = cluster.recording.picture_before(_is_master(new))
    voters = [node.name for node in ballot.nodes if node.votes_for == new]
    rule = (
        "A node votes once per epoch, and only for a log that is at least as up to date as its own."
    )
    await narrate(
        # The voters' log records can arrive after the winner's.
        f"{rule} {_subject_and_verb(voters, 'vote')} for {new}." if voters else rule,
        until=lambda picture: picture.nodes == ballot.nodes,
    )
    await narrate(
        f"With its own vote, {new} has a quorum. It is the master of epoch {epoch}.",
        until=_is_master(new),
    )
    await narrate(f"The waiting append is committed in epoch {epoch}.")
    await appending
    await narrate(f"{old} restarts. It sees the higher epoch, follows {new} and catches up.")
    cluster.restart(failed)
    await cluster.wait_until(lambda: cluster.has_committed(failed, cluster.last_id(cluster.master)))


async def network_partition(narrate: Narrator, cluster: ClusterControl) -> None:
    isolated = cluster.master
    others = cluster.secondaries
    old = cluster.name(isolated)
    rest = _join_names(map(cluster.name, others))
    await narrate(
        f"A network partition isolates {old}, the master.",
        until=lambda picture: old in picture.isolated,
    )
    await cluster.isolate(isolated)
    cluster.in_background(cluster.append("apple", isolated))
    await narrate(
        f"{old} has not noticed yet. It appends an entry in epoch {cluster.epoch(isolated)}.",
        until=_is_appended,
    )

    def has_stepped_down(picture: DisplayedCluster) -> bool:
        return picture.node(old).role != "master"

    def has_given_up(picture: DisplayedCluster) -> bool:
        return has_stepped_down(picture) and picture.outcome_count == 1

    await cluster.wait_until(
        lambda: bool(cluster.master) and has_given_up(cluster.recording.picture())
    )
    master = cluster.master
    new = cluster.name(master)
    epoch = cluster.epoch(master)
    step_down = f"Without a quorum {old} cannot commit, so it steps down."
    election = (
        f"{rest} get no heartbeats, and an election timeout expires. "
        f"They elect {new} in epoch {epoch}."
    )
    # The captions must follow the order of the frames, which can differ from the order in time.
    if has_stepped_down(cluster.recording.picture_before(_is_master(new))):
        await narrate(step_down, until=has_stepped_down)
        await narrate(election)
    else:
        await narrate(election, until=_is_master(new))
        await narrate(step_down)
    await narrate(f"{rest} are a quorum, so they can commit an entry.")
    last_id = await cluster.append("peach", master)
    # The logs differ from the new master's first entry on, which may be another client's.
    conflict_id = cluster.recording.first_frame(_is_master(new)).picture.node(new).stored_id + 1
    await narrate(
        f"Two entries have id {conflict_id}. The log whose last entry has the higher epoch is more "
        "up to date."
    )
    await narrate(
        f"The partition heals. {old} follows {new}, and its uncommitted entry {conflict_id} is "
        "overwritten."
    )
    await cluster.isolate()
    await cluster.wait_until(lambda: cluster.has_committed(isolated, last_id))
    await narrate("The apple was never acknowledged. A committed entry is never overwritten.")


async def election_restriction(narrate: Narrator, cluster: ClusterControl) -> None:
    outdated = cluster.secondaries[-1]
    n = len(cluster.ports)
    others = [url for url in cluster.ports if url != outdated]
    restarted = others[: n // 2]
    await cluster.isolate(outdated)
    await cluster.append("plum", cluster.master, w=n - 1)
    cluster.kill(*others)
    await cluster.wait_until(lambda: not cluster.master)
    await cluster.isolate()
    cluster.restart(*restarted)
    await cluster.wait_until(lambda: bool(cluster.master))
    name = cluster.name(outdated)
    new = cluster.name(cluster.master)
    voters = [cluster.name(url) for url in restarted]
    epoch = cluster.epoch(cluster.master)

    def is_campaigning(picture: DisplayedCluster) -> bool:
        are_up = all(picture.node(voter).is_up for voter in voters)
        return are_up and picture.node(name).role == "candidate"

    ballot = cluster.recording.picture_before(lambda picture: picture.node(new).epoch == epoch)
    refusing = [node.name for node in ballot.nodes if node.refuses == name]
    if not (refusing and is_campaigning(ballot)):
        raise UnexpectedOutcomeError  # another node won before the outdated one requested votes
    await narrate(
        f"A partition isolates {name}. The others commit an entry without it.",
        until=_has_outcomes(1),
    )
    await narrate(
        "Then all other nodes crash, and the partition heals.",
        until=lambda picture: not picture.isolated,
    )
    await narrate(
        f"{_subject_and_verb(voters, 'restart')}. {name} requests votes (a pre-vote).",
        until=is_campaigning,
    )
    await narrate(
        f"{_subject_and_verb(refusing, 'refuse')}: {name}'s log is missing a "
        "committed entry. Voters compare the last epoch first, then the last id.",
        until=lambda picture: picture.nodes == ballot.nodes,
    )
    await narrate(f"{new}'s log is up to date, so {new} is elected. {name} gets the missing entry.")
    await cluster.wait_until(
        lambda: cluster.has_committed(outdated, cluster.last_id(cluster.master))
    )


async def quorum_loss(narrate: Narrator, cluster: ClusterControl) -> None:
    urls = list(cluster.ports)
    n = len(cluster.ports)
    half = n // 2
    if n % 2:
        lost = cluster.secondaries[-half - 1 :]
        survivors = [url for url in urls if url not in lost]
        await narrate(
            f"{_number_word(len(lost)).capitalize()} of {_number_word(n)} nodes crash.",
            until=_are_down(*map(cluster.name, lost)),
        )
        cluster.kill(*lost)
        no_quorum = (
            f"{_join_names(map(cluster.name, survivors))} {'is' if half == 1 else 'are'} not a "
            "quorum"
        )
    else:
        survivors = urls[:half]
        lost = urls[half:]
        await narrate(
            "A network partition splits the cluster in half.",
            until=lambda picture: bool(picture.isolated),
        )
        await cluster.isolate(*lost)
        no_quorum = "Neither side is a quorum"
    await cluster.wait_until(lambda: not cluster.master)
    await narrate(f"{no_quorum}, so there is no master and appends are rejected.")
    await cluster.append("salad", survivors[0], timeout=0.5)
    await narrate("Why so strict? A node cannot tell a crash from a network partition.")
    await narrate(
        "If both sides accepted appends, their logs would diverge. Only one side can have a quorum."
    )
    if n % 2:
        await narrate(
            f"{cluster.name(lost[0])} restarts. A quorum elects a master, and appends resume."
        )
        cluster.restart(lost[0])
    else:
        await narrate("The partition heals. The nodes elect a master, and appends resume.")
        await cluster.isolate()
    await cluster.wait_until(lambda: bool(cluster.master))
    await cluster.append("salad", cluster.master)


async def stale_reads(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    slow = cluster.secondaries[-1]
    name = cluster.name(slow)
    await narrate(
        f"{name} lags by {DELAY_S} seconds, so a read from {name} can be stale.", until=_is_delayed
    )
    await cluster.delay(slow, DELAY_S)
    await narrate(
        f"A client appends to {cluster.name(master)}, then reads from {name}. "
        f"{name} has not stored the entry yet, so it is missing from the response.",
        until=_has_outcomes(2),
    )
    await cluster.append("honey", master)
    await cluster.read(slow, "/logs?last=1", "read last")
    await narrate(f"With min_id, the client names the entry that it must see. {name} waits for it.")
    last_id = await cluster.append("sugar", master)
    path = f"/logs/{last_id}?min_id={last_id}&timeout=9"
    await cluster.read(slow, path, f"read, min_id={last_id}")


async def idempotent_retries(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    name = cluster.name(master)
    key = f"K{cluster.last_id(master)}"
    label = f"pasta, {key}"
    await narrate(f"A client appends an entry with the idempotency key {key}.", until=_is_appended)
    cluster.in_background(cluster.append_and_drop_response("pasta", master, label=label, key=key))
    await narrate("The entry is committed, but the response is lost.", until=_has_outcomes(1))
    await narrate(
        "The client cannot know the outcome. It retries with the same key.", until=_has_requests(2)
    )
    cluster.in_background(cluster.append("pasta", master, label=label, key=key))
    await narrate(f"{name} recognizes the key. It appends nothing and repeats its response.")


# --- pictures at which a step ends ----------------------------------------------------------------


def _is_appended(picture: DisplayedCluster) -> bool:
    masters = (node for node in picture.nodes if node.role == "master")
    is_pending = bool(picture.client) and any(node.has_uncommitted_entry for node in masters)
    return is_pending or picture.outcome_count > 0


def _is_received(picture: DisplayedCluster) -> bool:
    return len({node.received_id for node in picture.nodes}) == 1


def _is_acknowledged(picture: DisplayedCluster) -> bool:
    is_stored = len({node.stored_id for node in picture.nodes}) == 1
    has_ack = any(message.kind == "accept" for message in picture.messages)
    return is_stored and (has_ack or picture.outcome_count > 0)


def _is_delayed(picture: DisplayedCluster) -> bool:
    return any(node.delay_s for node in picture.nodes)


def _is_master(name: str) -> PictureCondition:
    return lambda picture: picture.node(name).role == "master"


def _are_down(*names: str) -> PictureCondition:
    return lambda picture: not any(picture.node(name).is_up for name in names)


def _has_requests(count: int) -> PictureCondition:
    return lambda picture: len(picture.client) >= count


def _has_outcomes(count: int) -> PictureCondition:
    return lambda picture: picture.outcome_count >= count


# --- wording --------------------------------------------------------------------------------------


def _subject_and_verb(names: Sequence[str], verb: str) -> str:
    return f"{_join_names(names)} {verb}{'s' if len(names) == 1 else ''}"


def _quorum_text(n: int) -> str:
    return f"{_number_word(n // 2 + 1)} of {_number_word(n)}"


def _number_word(n: int) -> str:
    return ("no", "one", "two", "three", "four", "five", "six", "seven")[n]


def _join_names(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


SCENES: Final = (
    Scene("Log replication", log_replication),
    Scene("Write concern", write_concern),
    Scene("Secondary failure", secondary_failure),
    Scene("Leader election", leader_election),
    Scene("Network partition", network_partition),
    Scene("Election restriction", election_restriction),
    Scene("Quorum", quorum_loss),
    Scene("Stale reads", stale_reads),
    Scene("Idempotent retries", idempotent_retries),
)
