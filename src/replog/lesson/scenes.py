"""The scenes of the lesson: the captions, and the actions on the cluster between them.

Each call of `narrate` waits for the presenter. Its second argument lists the kinds of frames to
play under that caption; other frames wait for a later caption.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple, Protocol

from replog.lesson.cluster_control import ClusterControl, format_duration

ELECTION_FRAMES: Final = "election-started vote elected master-accepted"
APPEND_FRAMES: Final = "request appended received stored acked committed response visible"
DELAY_S: Final = 3


class Narrator(Protocol):
    """Shows a caption when the presenter presses Next. See `Lesson.narrate`."""

    async def __call__(self, text: str, frame_kinds: str = "") -> None: ...


class UnexpectedOutcomeError(Exception):
    """The setup of a scene had the wrong outcome, so the player must repeat it.

    Raise it only before the first caption, while the audience has seen nothing.
    """


class Scene(NamedTuple):
    """A scene's title and script. At the start, all nodes are up and have the same log."""

    title: str
    play: Callable[[Narrator, ClusterControl], Awaitable[None]]


async def log_replication(narrate: Narrator, cluster: ClusterControl) -> None:
    master, n = cluster.master, len(cluster.ports)
    await narrate(
        f"{_number_word(n).capitalize()} nodes keep the same log. "
        f"{cluster.name(master)} is the master (leader); the others are secondaries (followers)."
    )
    await narrate(
        "A client sends an entry to the master. The master appends it with the current epoch "
        f"(term), {cluster.epoch(master)}.",
        "request appended",
    )
    cluster.in_background(cluster.append("coffee", master))
    await narrate("The master replicates the entry to the secondaries.", "received stored")
    await narrate("Each secondary writes it to disk and acknowledges it.", "acked")
    await narrate(
        f"A quorum, {_quorum_text(n)} nodes, has the entry. Now it is committed, and the client "
        "gets its response."
    )


async def write_concern(narrate: Narrator, cluster: ClusterControl) -> None:
    master, others, n = cluster.master, cluster.secondaries, len(cluster.ports)
    slow, quorum = others[-1], n // 2 + 1
    name = cluster.name(slow)
    await narrate(f"{name} is slow: it stores every entry {DELAY_S} seconds late.")
    await cluster.delay(slow, DELAY_S)
    await narrate(
        f"With write concern w={quorum}, an append waits for {_number_word(quorum)} nodes. "
        f"{name} does not delay it."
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
    master, failed, n = cluster.master, cluster.secondaries[-1], len(cluster.ports)
    name = cluster.name(failed)
    await narrate(f"{name} is a secondary. What happens if it crashes?")
    await narrate(f"{name} crashes.")
    cluster.kill(failed)
    await narrate(f"Appends are still committed, because {_quorum_text(n)} nodes are a quorum.")
    for text in ("toast", "juice"):
        await cluster.append(text, master)
    await narrate(f"{name} restarts. The master sends it the entries that it missed.")
    cluster.restart(failed)
    await cluster.wait_until(lambda: cluster.has_entry(failed, cluster.last_id(master)))


async def leader_election(narrate: Narrator, cluster: ClusterControl) -> None:
    failed, others = cluster.master, cluster.secondaries
    old = cluster.name(failed)
    await narrate(f"{old} is the master and sends heartbeats. What happens if it crashes?")
    await narrate(f"{old} crashes, and its heartbeats stop.", "crashed")
    cluster.kill(failed)
    cluster.in_background(cluster.append("pizza", others[0]))
    await narrate("There is no master, so an append has to wait.", "request")
    await cluster.wait_until(lambda: cluster.master not in {"", failed})
    new, epoch = cluster.name(cluster.master), cluster.epoch(cluster.master)
    times_ms = cluster.recording.frame_times_ms
    timeout = format_duration((times_ms["election-started"] - times_ms["crashed"]) / 1000)
    await narrate(
        f"{new} is disconnected, so its election timeout expires early, after {timeout}. "
        f"It becomes a candidate, starts epoch {epoch} and requests votes.",
        "election-started",
    )
    voters = sorted(map(cluster.name, cluster.recording.votes[cluster.master]))
    await narrate(
        "A node votes once per epoch, and only for a log that is at least as up to date as its "
        f"own. {_join_names(voters)} {'votes' if len(voters) == 1 else 'vote'} for {new}.",
        "election-started vote",
    )
    await narrate(
        f"With its own vote, {new} has a quorum. It is the master of epoch {epoch}.",
        ELECTION_FRAMES,
    )
    await narrate(f"The waiting append is committed in epoch {epoch}.")
    await narrate(f"{old} restarts. It sees the higher epoch, follows {new} and catches up.")
    cluster.restart(failed)
    await cluster.wait_until(lambda: cluster.has_entry(failed, cluster.last_id(cluster.master)))


async def network_partition(narrate: Narrator, cluster: ClusterControl) -> None:
    isolated, others = cluster.master, cluster.secondaries
    old, rest = cluster.name(isolated), _join_names(map(cluster.name, others))
    await narrate(f"A network partition isolates {old}, the master.", "partitioned")
    await cluster.isolate(isolated)
    cluster.in_background(cluster.append("apple", isolated))
    await narrate(
        f"{old} has not noticed yet. It appends an entry in epoch {cluster.epoch(isolated)}.",
        "request appended",
    )
    await cluster.wait_until(
        lambda: (
            cluster.master not in {"", isolated}
            and {"rejected", "stepped-down"} <= set(cluster.recording.frame_times_ms)
        )
    )
    master, frame_order = cluster.master, list(cluster.recording.frame_times_ms)
    new, epoch = cluster.name(master), cluster.epoch(master)
    step_down = f"Without a quorum {old} cannot commit, so it steps down."
    election = (
        f"{rest} get no heartbeats, and an election timeout expires. "
        f"They elect {new} in epoch {epoch}."
    )
    # The captions must follow the order of the frames, which can differ from the order in time.
    if frame_order.index("stepped-down") < frame_order.index("election-started"):
        await narrate(step_down, "rejected stepped-down")
        await narrate(election, f"rejected {ELECTION_FRAMES}")
    else:
        await narrate(election, ELECTION_FRAMES)
        await narrate(step_down, f"rejected stepped-down {ELECTION_FRAMES}")
    await narrate(f"{rest} are a quorum, so they can commit an entry.")
    last_id = await cluster.append("peach", master)
    await narrate(
        f"Two entries have id {last_id}. The log whose last entry has the higher epoch is more up "
        "to date."
    )
    await narrate(
        f"The partition heals. {old} follows {new}, and its uncommitted entry {last_id} is "
        "overwritten."
    )
    await cluster.isolate()
    await cluster.wait_until(lambda: cluster.has_entry(isolated, last_id, "peach"))
    await narrate("The apple was never acknowledged. A committed entry is never overwritten.")


async def election_restriction(narrate: Narrator, cluster: ClusterControl) -> None:
    outdated, n = cluster.secondaries[-1], len(cluster.ports)
    others = [url for url in cluster.ports if url != outdated]
    restarted = others[: n // 2]
    await cluster.isolate(outdated)
    await cluster.append("plum", cluster.master, w=n - 1)
    await cluster.wait_until(lambda: "response" in cluster.recording.frame_times_ms)
    cluster.kill(*others)
    await cluster.isolate()
    cluster.restart(*restarted)
    await cluster.wait_until(
        lambda: cluster.master not in {"", others[-1]} and cluster.recording.votes != {}
    )
    refusing = [url for url in restarted if (url, outdated) in cluster.recording.rejected_votes]
    if not refusing:
        raise UnexpectedOutcomeError  # another node won before the outdated one requested votes
    name, new = cluster.name(outdated), cluster.name(cluster.master)
    restart = "restarts" if len(restarted) == 1 else "restart"
    refuse = "refuses" if len(refusing) == 1 else "refuse"
    await narrate(
        f"A partition isolates {name}. The others commit an entry without it.",
        f"partitioned {APPEND_FRAMES}",
    )
    await narrate(
        "Then all other nodes crash, and the partition heals.", "crashed healed stepped-down"
    )
    await narrate(
        f"{_join_names(map(cluster.name, restarted))} {restart}. "
        f"{name} requests votes (a pre-vote).",
        "started pre-vote",
    )
    await narrate(
        f"{_join_names(map(cluster.name, refusing))} {refuse}: {name}'s log is missing a "
        "committed entry. Voters compare the last epoch first, then the last id.",
        "vote",
    )
    await narrate(f"{new}'s log is up to date, so {new} is elected. {name} gets the missing entry.")
    cluster.restart(*others)
    await cluster.wait_until(lambda: cluster.has_entry(outdated, cluster.last_id(cluster.master)))


async def quorum_loss(narrate: Narrator, cluster: ClusterControl) -> None:
    urls, n = list(cluster.ports), len(cluster.ports)
    half = n // 2
    if n % 2:
        lost = cluster.secondaries[-half - 1 :]
        survivors = [url for url in urls if url not in lost]
        await narrate(f"{_number_word(len(lost)).capitalize()} of {_number_word(n)} nodes crash.")
        cluster.kill(*lost)
        no_quorum = (
            f"{_join_names(map(cluster.name, survivors))} {'is' if half == 1 else 'are'} not a "
            "quorum"
        )
    else:
        survivors, lost = urls[:half], urls[half:]
        await narrate("A network partition splits the cluster in half.")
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
    master, slow = cluster.master, cluster.secondaries[-1]
    name = cluster.name(slow)
    await narrate(f"{name} lags by {DELAY_S} seconds, so a read from {name} can be stale.")
    await cluster.delay(slow, DELAY_S)
    await narrate(
        f"A client appends to {cluster.name(master)}, then reads from {name}. "
        "Its own entry is missing."
    )
    await cluster.append("honey", master)
    await cluster.read(slow, "/logs?last=1", "read last")
    await narrate(f"With min_id, the client names the entry that it must see. {name} waits for it.")
    last_id = await cluster.append("sugar", master)
    path = f"/logs/{last_id}?min_id={last_id}&timeout=9"
    await cluster.read(slow, path, f"read, min_id={last_id}")


async def idempotent_retries(narrate: Narrator, cluster: ClusterControl) -> None:
    master = cluster.master
    name, key = cluster.name(master), f"K{cluster.last_id(master)}"
    label = f"pasta, {key}"
    await narrate(f"A client appends an entry with the idempotency key {key}.", APPEND_FRAMES)
    cluster.in_background(cluster.append_and_drop_response("pasta", master, label=label, key=key))
    await narrate("The entry is committed, but the response is lost.")
    await narrate("The client cannot know the outcome. It retries with the same key.", "request")
    cluster.in_background(cluster.append("pasta", master, label=label, key=key))
    await narrate(f"{name} recognizes the key. It appends nothing and repeats its response.")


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
