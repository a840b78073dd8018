"""The scenes of the lesson: what is said, and what is done to the nodes meanwhile.

SHELL. Each sentence waits for a person. The words behind it are the kinds of moments that it shows;
what else has happened by then belongs to the next one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple, Protocol

from replog.lesson.cluster_control import ClusterControl, format_duration

VOTES: Final = "stands vote elected follows"
COPIES: Final = "ask appended received stored acked committed told shown"
LATE_S: Final = 3


class Narrator(Protocol):
    """Says a sentence once a person wants it: see `Lesson.say`."""

    async def __call__(self, text: str, only: str = "") -> None: ...


class UnexpectedOutcomeError(Exception):
    """Something else happened than what a scene is about: it is played anew.

    Only before the first sentence: nobody has seen it.
    """


class Scene(NamedTuple):
    """A title, and what plays it; every node is up and has the same log when it begins."""

    title: str
    play: Callable[[Narrator, ClusterControl], Awaitable[None]]


async def log_replication(narrate: Narrator, stage: ClusterControl) -> None:
    master, n = stage.master, len(stage.ports)
    await narrate(
        f"{_number(n).capitalize()} nodes keep the same log. {stage.name(master)} is the master "
        "(leader), and the others are secondaries (followers)."
    )
    await narrate(
        "A client sends an entry to the master. "
        f"The master appends it with the current epoch (term), {stage.epoch(master)}.",
        "ask appended",
    )
    stage.beside(stage.append("coffee", master))
    await narrate("The master replicates the entry to the secondaries.", "received stored")
    await narrate("Each secondary writes it to disk and acknowledges it.", "acked")
    await narrate(
        f"A quorum, {_most(n)} nodes, has the entry. "
        "Now it is committed, and the client gets its response."
    )


async def write_concern(narrate: Narrator, stage: ClusterControl) -> None:
    master, others, n = stage.master, stage.others, len(stage.ports)
    slow, quorum = others[-1], n // 2 + 1
    name = stage.name(slow)
    await narrate(f"{name} is slow: it stores every entry {LATE_S} seconds late.")
    await stage.delay(slow, LATE_S)
    await narrate(
        f"With write concern w={quorum}, an append waits for {_number(quorum)} nodes. "
        f"{name} does not delay it."
    )
    await stage.append("tea", master, label=f"tea, w={quorum}", w=quorum)
    await narrate(f"With w={n}, an append waits for all {_number(n)} nodes, including {name}.")
    await stage.append("cake", master, label=f"cake, w={n}", w=n)
    await narrate(f"Now every secondary is slow. Even w=1 waits {LATE_S} seconds. Why?")
    for url in others:
        await stage.delay(url, LATE_S)
    await stage.append("soup", master, label="soup, w=1", w=1)
    await narrate(
        "An entry on only one node can be lost in a failover. "
        "The master responds only after a quorum has it."
    )


async def secondary_failure(narrate: Narrator, stage: ClusterControl) -> None:
    master, failed, n = stage.master, stage.others[-1], len(stage.ports)
    name = stage.name(failed)
    await narrate(f"{name} is a secondary. What happens if it crashes?")
    await narrate(f"{name} crashes.")
    stage.end(failed)
    await narrate(f"Appends are still committed, because {_most(n)} nodes are a quorum.")
    for text in ("toast", "juice"):
        await stage.append(text, master)
    await narrate(f"{name} restarts. The master sends it the entries that it missed.")
    stage.bring_back(failed)
    await stage.until(lambda: stage.has(failed, stage.last_id(master)))


async def leader_election(narrate: Narrator, stage: ClusterControl) -> None:
    failed, others = stage.master, stage.others
    old = stage.name(failed)
    await narrate(f"{old} is the master and sends heartbeats. What happens if it crashes?")
    await narrate(f"{old} crashes, and its heartbeats stop.", "dead")
    stage.end(failed)
    stage.beside(stage.append("pizza", others[0]))
    await narrate("There is no master, so an append has to wait.", "ask")
    await stage.until(lambda: stage.master not in {"", failed})
    new, epoch = stage.name(stage.master), stage.epoch(stage.master)
    timeout = format_duration((stage.tape.seen["stands"] - stage.tape.seen["dead"]) / 1000)
    await narrate(
        f"{new} is disconnected, so its election timeout expires early, after {timeout}. "
        f"It becomes a candidate, starts epoch {epoch} and requests votes.",
        "stands",
    )
    voters = sorted(map(stage.name, stage.tape.votes[stage.master]))
    await narrate(
        "A node votes once per epoch, and only for a log that is at least as up to date as its "
        f"own. {_all(voters)} {'votes' if len(voters) == 1 else 'vote'} for {new}.",
        "stands vote",
    )
    await narrate(
        f"With its own vote, {new} has a quorum. It is the master of epoch {epoch}.", VOTES
    )
    await narrate(f"The waiting append is committed in epoch {epoch}.")
    await narrate(f"{old} restarts. It sees the higher epoch, follows {new} and catches up.")
    stage.bring_back(failed)
    await stage.until(lambda: stage.has(failed, stage.last_id(stage.master)))


async def network_partition(narrate: Narrator, stage: ClusterControl) -> None:
    isolated, others = stage.master, stage.others
    old, rest = stage.name(isolated), _all(map(stage.name, others))
    await narrate(f"A network partition isolates {old}, the master.", "cut")
    stage.isolate(isolated)
    stage.beside(stage.append("apple", isolated))
    await narrate(
        f"{old} has not noticed yet. It appends an entry in epoch {stage.epoch(isolated)}.",
        "ask appended",
    )
    await stage.until(
        lambda: stage.master not in {"", isolated} and {"refused", "down"} <= set(stage.tape.seen)
    )
    master, shown = stage.master, list(stage.tape.seen)
    new, epoch = stage.name(master), stage.epoch(master)
    step_down = f"Without a quorum {old} cannot commit, so it steps down."
    election = (
        f"{rest} get no heartbeats, and an election timeout expires. "
        f"They elect {new} in epoch {epoch}."
    )
    if shown.index("down") < shown.index("stands"):  # frame order can differ from time order
        await narrate(step_down, "refused down")
        await narrate(election, f"refused {VOTES}")
    else:
        await narrate(election, VOTES)
        await narrate(step_down, f"refused down {VOTES}")
    await narrate(f"{rest} are a quorum, so they can commit an entry.")
    last_id = await stage.append("peach", master)
    await narrate(
        f"Two entries have id {last_id}. "
        "The log whose last entry has the higher epoch is more up to date."
    )
    await narrate(
        f"The partition heals. {old} follows {new}, "
        f"and its uncommitted entry {last_id} is overwritten."
    )
    stage.isolate()
    await stage.until(lambda: stage.has(isolated, last_id, "peach"))
    await narrate("The apple was never acknowledged. A committed entry is never overwritten.")


async def election_restriction(narrate: Narrator, stage: ClusterControl) -> None:
    behind, n = stage.others[-1], len(stage.ports)
    others = [url for url in stage.ports if url != behind]
    restarted = others[: n // 2]
    stage.isolate(behind)
    await stage.append("plum", stage.master, w=n - 1)
    await stage.until(lambda: "told" in stage.tape.seen)
    stage.end(*others)
    stage.isolate()
    stage.bring_back(*restarted)
    await stage.until(lambda: stage.master not in {"", others[-1]} and stage.tape.votes != {})
    refusing = [url for url in restarted if (url, behind) in stage.tape.refused]
    if not refusing:
        raise UnexpectedOutcomeError  # another node won before the outdated one requested votes
    name, new = stage.name(behind), stage.name(stage.master)
    restart = "restarts" if len(restarted) == 1 else "restart"
    refuse = "refuses" if len(refusing) == 1 else "refuse"
    await narrate(
        f"A partition isolates {name}. The others commit an entry without it.", f"cut {COPIES}"
    )
    await narrate("Then all other nodes crash, and the partition heals.", "dead joined down")
    await narrate(
        f"{_all(map(stage.name, restarted))} {restart}. {name} requests votes (a pre-vote).",
        "up tries",
    )
    await narrate(
        f"{_all(map(stage.name, refusing))} {refuse}: {name}'s log is missing a committed entry. "
        "Voters compare the last epoch first, then the last id.",
        "vote",
    )
    await narrate(f"{new}'s log is up to date, so {new} is elected. {name} gets the missing entry.")
    stage.bring_back(*others)
    await stage.until(lambda: stage.has(behind, stage.last_id(stage.master)))


async def quorum_loss(narrate: Narrator, stage: ClusterControl) -> None:
    urls, n = list(stage.ports), len(stage.ports)
    half = n // 2
    if n % 2:
        lost = stage.others[-half - 1 :]
        left = [url for url in urls if url not in lost]
        await narrate(f"{_number(len(lost)).capitalize()} of {_number(n)} nodes crash.")
        stage.end(*lost)
        no_quorum = f"{_all(map(stage.name, left))} {'is' if half == 1 else 'are'} not a quorum"
    else:
        left, lost = urls[:half], urls[half:]
        await narrate("A network partition splits the cluster in half.")
        stage.isolate(*lost)
        no_quorum = "Neither side is a quorum"
    await stage.until(lambda: not stage.master)
    await narrate(f"{no_quorum}, so there is no master and appends are rejected.")
    await stage.append("salad", left[0], timeout=0.5)
    await narrate("Why so strict? A node cannot tell a crash from a network partition.")
    await narrate(
        "If both sides accepted appends, their logs would diverge. Only one side can have a quorum."
    )
    if n % 2:
        await narrate(
            f"{stage.name(lost[0])} restarts. A quorum elects a master, and appends resume."
        )
        stage.bring_back(lost[0])
    else:
        await narrate("The partition heals. The nodes elect a master, and appends resume.")
        stage.isolate()
    await stage.until(lambda: bool(stage.master))
    await stage.append("salad", stage.master)


async def stale_reads(narrate: Narrator, stage: ClusterControl) -> None:
    master, slow = stage.master, stage.others[-1]
    name = stage.name(slow)
    await narrate(f"{name} lags by {LATE_S} seconds, so a read from {name} can be stale.")
    await stage.delay(slow, LATE_S)
    await narrate(
        f"A client appends to {stage.name(master)}, then reads from {name}. "
        "Its own entry is missing."
    )
    await stage.append("honey", master)
    await stage.read(slow, "/logs?last=1", "read last")
    await narrate(f"With min_id, the client names the entry that it must see. {name} waits for it.")
    last_id = await stage.append("sugar", master)
    path = f"/logs/{last_id}?min_id={last_id}&timeout=9"
    await stage.read(slow, path, f"read, min_id={last_id}")


async def idempotent_retries(narrate: Narrator, stage: ClusterControl) -> None:
    master = stage.master
    name, key = stage.name(master), f"K{stage.last_id(master)}"
    label = f"pasta, {key}"
    await narrate(f"A client appends an entry with the idempotency key {key}.", COPIES)
    stage.beside(stage.append_and_miss_the_answer("pasta", master, label=label, key=key))
    await narrate("The entry is committed, but the response is lost.")
    await narrate("The client cannot know the outcome. It retries with the same key.", "ask")
    stage.beside(stage.append("pasta", master, label=label, key=key))
    await narrate(f"{name} recognizes the key. It appends nothing and repeats its response.")


def _most(n: int) -> str:
    return f"{_number(n // 2 + 1)} of {_number(n)}"


def _number(n: int) -> str:
    return ("no", "one", "two", "three", "four", "five", "six", "seven")[n]


def _all(names: Iterable[str]) -> str:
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
