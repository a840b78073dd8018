"""The scenes of the lesson: what is said, and what is done to the nodes meanwhile.

SHELL. Each sentence waits for a person. The words behind it are the kinds of moments that it shows;
what else has happened by then belongs to the next one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple, Protocol

from replog.lesson.cluster_control import ClusterControl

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


async def copied(say: Narrator, stage: ClusterControl) -> None:
    master, n = stage.master, len(stage.ports)
    await say(
        f"{_number(n).capitalize()} nodes keep the same log. {stage.name(master)} is the master."
    )
    await say("A client sends an entry to the master.", "ask appended")
    stage.beside(stage.append("coffee", master))
    await say("The master copies it to the others.", "received stored")
    await say("Each of them says: I have it on disk.", "acked")
    await say(f"{_most(n).capitalize()} have it: now it is safe, and the client gets its answer.")


async def what_w_costs(say: Narrator, stage: ClusterControl) -> None:
    master, others, n = stage.master, stage.others, len(stage.ports)
    slow, most = others[-1], n // 2 + 1
    name = stage.name(slow)
    await say(f"{name} is slow today: it stores everything {LATE_S} seconds late.")
    await stage.delay(slow, LATE_S)
    await say(
        f"w={most}: this append waits for {_number(most)} nodes. The slow one holds up nobody."
    )
    await stage.append("tea", master, label=f"tea, w={most}", w=most)
    await say(f"w={n}: this one waits for all {_number(n)}, and so for {name}.")
    await stage.append("cake", master, label=f"cake, w={n}", w=n)
    await say(f"Now every copy is slow. Even w=1 waits {LATE_S} seconds. Why?")
    for url in others:
        await stage.delay(url, LATE_S)
    await stage.append("soup", master, label="soup, w=1", w=1)
    await say("An entry that only one node has can die with it. So a majority must have it first.")


async def secondary_dies(say: Narrator, stage: ClusterControl) -> None:
    master, lost, n = stage.master, stage.others[-1], len(stage.ports)
    name = stage.name(lost)
    await say(f"{name} is a secondary. What if it dies?")
    await say(f"{name} dies, in the middle of its work.")
    stage.end(lost)
    await say(f"The log goes on: {_most(n)} are enough.")
    for text in ("toast", "juice"):
        await stage.append(text, master)
    await say(f"{name} is back. By itself it takes what it missed.")
    stage.bring_back(lost)
    await stage.until(lambda: stage.has(lost, stage.last_id(master)))


async def master_dies(say: Narrator, stage: ClusterControl) -> None:
    lost, others = stage.master, stage.others
    old = stage.name(lost)
    await say(f"{old} is the master. What if it dies?")
    await say(f"{old} dies.", "dead")
    stage.end(lost)
    stage.beside(stage.append("pizza", others[0]))
    await say("Nobody leads now. An append has to wait.", "ask")
    await stage.until(lambda: stage.master not in {"", lost})
    new = stage.name(stage.master)
    silence_s = (stage.tape.seen["stands"] - stage.tape.seen["dead"]) / 1000
    await say(f"{new} has had no master for {silence_s:.1f} seconds. It asks for votes.", "stands")
    voters = sorted(map(stage.name, stage.tape.votes[stage.master]))
    if len(voters) == 1:
        [one] = voters
        await say(
            f"{one} has one vote. {new} has all entries that {one} has, so {one} says yes.", "vote"
        )
    else:
        await say(
            f"{_all(voters)} have one vote each. {new} has all their entries, so they say yes.",
            "vote",
        )
    await say(f"With its own vote {new} has a majority: it is the new master.", VOTES)
    await say("The append that waited is stored now.")
    await say(f"{old} comes back. It follows {new}, and takes what it missed.")
    stage.bring_back(lost)
    await stage.until(lambda: stage.has(lost, stage.last_id(stage.master)))


async def cable_cut(say: Narrator, stage: ClusterControl) -> None:
    old, others = stage.master, stage.others
    name, rest = stage.name(old), _all(map(stage.name, others))
    await say(f"All nodes run. Somebody cuts the cable to {name}.", "cut")
    stage.cut([old], others)
    stage.beside(stage.append("apple", old))
    await say(f"{name} still thinks that it is the master, and takes an entry.", "ask appended")
    await stage.until(lambda: stage.master not in {"", old} and "refused" in stage.tape.seen)
    new, seen = stage.master, stage.tape.seen
    only = "refused down" if seen["refused"] < seen["stands"] else f"refused down {VOTES}"
    await say(f"But {name} is alone. Without a majority it may not say: stored.", only)
    await say(f"{rest} hear nothing of {name}. They elect {stage.name(new)}.", VOTES)
    await say("They are a majority, so they go on.")
    last_id = await stage.append("peach", new)
    await say(
        f"The cable is back. {name} follows {stage.name(new)}: its apple gives way to the peach."
    )
    stage.cut()
    await stage.until(lambda: stage.has(old, last_id, "peach"))
    await say("Nobody was told that the apple is stored. What was answered stays.")


async def short_log(say: Narrator, stage: ClusterControl) -> None:
    behind, n = stage.others[-1], len(stage.ports)
    others = [url for url in stage.ports if url != behind]
    back = others[: n // 2]
    stage.cut([behind], others)
    await stage.append("plum", stage.master, w=n - 1)
    stage.end(*others)
    stage.cut()
    stage.bring_back(*back)
    await stage.until(lambda: stage.master not in {"", others[-1]} and stage.tape.votes != {})
    refusing = [url for url in back if (url, behind) in stage.tape.refused]
    if not refusing:
        raise UnexpectedOutcomeError  # another node was quicker to ask
    name, new = stage.name(behind), stage.name(stage.master)
    are, says = "is" if len(back) == 1 else "are", "says" if len(refusing) == 1 else "say"
    await say(f"A cable is cut, so {name} misses an entry: the plum.", f"cut {COPIES}")
    await say("Then all others die, and the cable is back.", "dead joined down")
    await say(f"{_all(map(stage.name, back))} {are} back. {name} wants to lead.", "up tries")
    await say(
        f"{_all(map(stage.name, refusing))} {says} no: {name} lacks the plum, and that is safe.",
        "vote",
    )
    await say(f"{new} is elected, and {name} takes the plum from it.")
    stage.bring_back(*others)
    await stage.until(lambda: stage.has(behind, stage.last_id(stage.master)))


async def majority(say: Narrator, stage: ClusterControl) -> None:
    urls, n = list(stage.ports), len(stage.ports)
    half = n // 2
    if n % 2:
        lost = stage.others[-half - 1 :]
        left = [url for url in urls if url not in lost]
        await say(f"{_number(len(lost)).capitalize()} of {_number(n)} nodes die.")
        stage.end(*lost)
        names = _all(map(stage.name, left))
        alone = f"{names} alone {'is' if half == 1 else 'are'} no majority"
    else:
        left, lost = urls[:half], urls[half:]
        await say(f"A cable is cut: {_number(half)} nodes against {_number(half)}.")
        stage.cut(left, lost)
        alone = "Neither side is a majority"
    await stage.until(lambda: not stage.master)
    await say(f"{alone}. So nobody takes an append.")
    await stage.append("salad", left[0], timeout=0.5)
    await say("Why so strict? No node can see if the others are dead, or only the cable.")
    await say("If both sides went on, there would be two different logs. Waiting is right.")
    if n % 2:
        await say(f"{stage.name(lost[0])} is back: {_most(n)}. They elect a master, and go on.")
        stage.bring_back(lost[0])
    else:
        await say("The cable is back. They elect a master, and go on.")
        stage.cut()
    await stage.until(lambda: bool(stage.master))
    await stage.append("salad", stage.master)


async def old_answer(say: Narrator, stage: ClusterControl) -> None:
    master, slow = stage.master, stage.others[-1]
    name = stage.name(slow)
    await say(f"{name} is {LATE_S} seconds late. Whoever reads there may get an old answer.")
    await stage.delay(slow, LATE_S)
    await say(
        f"A client appends at {stage.name(master)}, then reads at {name}: its own entry is missing."
    )
    await stage.append("honey", master)
    await stage.read(slow, "/logs?last=1", "the newest?")
    await say(f"With min_id it says what it must see. {name} answers once it has that.")
    last_id = await stage.append("sugar", master)
    await stage.read(slow, f"/logs/{last_id}?min_id={last_id}&timeout=9", f"min_id={last_id}?")


async def lost_answer(say: Narrator, stage: ClusterControl) -> None:
    master = stage.master
    name, key = stage.name(master), f"K{stage.last_id(master)}"
    label = f"pasta, {key}"
    await say(
        f"A client appends, and gives its request a key: {key}.",
        COPIES,
    )
    stage.beside(stage.append_and_miss_the_answer("pasta", master, label=label, key=key))
    await say("The entry is stored, but the answer gets lost.")
    await say(f"Was it stored? The client cannot know. It sends the same again, with {key}.", "ask")
    stage.beside(stage.append("pasta", master, label=label, key=key))
    await say(f"{name} knows the key. It stores nothing, and repeats its first answer.")


def _most(n: int) -> str:
    return f"{_number(n // 2 + 1)} of {_number(n)}"


def _number(n: int) -> str:
    return ("no", "one", "two", "three", "four", "five", "six", "seven")[n]


def _all(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


SCENES: Final = (
    Scene("An entry is copied", copied),
    Scene("What w costs", what_w_costs),
    Scene("A secondary dies", secondary_dies),
    Scene("The master dies", master_dies),
    Scene("A cable is cut", cable_cut),
    Scene("Who may lead", short_log),
    Scene("Why a majority", majority),
    Scene("An old answer", old_answer),
    Scene("A lost answer", lost_answer),
)
