"""The checker finds each kind of violation in hand-written histories, and accepts valid ones."""

import pytest

from replog.tools.history.findings import FindingKind, HistoryFinding, summarize_findings
from tests.tools.history.builder import S1, S2, HistoryBuilder, M, digest

ODD = '"é\u2028\\'

# In the tables of histories, `h` is a `HistoryBuilder`.
# fmt: off
VALID_HISTORIES = {
    "empty history": lambda h: (),
    "acknowledged, read and on all disks": lambda h: (
        h.append("a", "b", id=1), h.append("c", id=3, w=1), h.read("abc", M),
        h.read("ab", S1), h.read("b", S2, first=2), h.disks("abc", "abc", "abc")),
    "unacknowledged append is stored late": lambda h: (
        h.unknown("a"), h.append("b", id=1), h.read("b", M), h.disks("ba", "ba", "ba")),
    "unacknowledged append is never stored": lambda h: (
        h.unknown("a"), h.append("b", id=1), h.disks("b", "b", "b")),
    "unacknowledged batch is stored completely": lambda h: (
        h.unknown("a", "b"), h.disks("ab", "ab", "ab")),
    "refused, then accepted with the same key": lambda h: (
        h.refused("a", key="k"), h.append("b", id=1), h.append("a", id=2, key="k"),
        h.disks("ba", "ba", "ba")),
    "stored, then refused when retried": lambda h: (
        h.unknown("a", key="k"), h.refused("a", key="k"), h.disks("a", "a", "a")),
    "retry returns the original id": lambda h: (
        h.unknown("a", key="k"), h.append("b", id=2), h.append("a", id=1, key="k"),
        h.disks("ab", "ab", "ab")),
    "key of another append is refused": lambda h: (
        h.append("a", id=1, key="k"), h.refused("b", key="k"), h.disks("a", "a", "a")),
    "concurrent appends in any order": lambda h: (
        h.append("a", id=2, invoked=1, returned=4),
        h.append("b", id=1, invoked=2, returned=3), h.at(4), h.disks("ba", "ba", "ba")),
    "read concurrent with an append": lambda h: (
        h.append("a", id=1, invoked=1, returned=9), h.at(2), h.read("", M),
        h.read("a", M), h.read("", S1), h.at(9), h.disks("a", "a", "a")),
    "secondary without a master lags": lambda h: (
        h.append("a", id=1, w=3), h.read("", S1, has_master=False),
        h.disks("a", "a", "a")),
    "secondary outside the write concern lags": lambda h: (
        h.append("a", id=1, w=2), h.read("", S1), h.read("", S2),
        h.disks("a", "a", "a")),
    "page ends early": lambda h: (
        h.append("a", "b", id=1), h.read("ab", M), h.read("a", M, is_whole=False),
        h.read("", M, first=9), h.disks("ab", "ab", "ab")),
    "secondary serves less after a power loss": lambda h: (
        h.append("a", id=1, w=2), h.read("a", S1), h.fault("lost-power"),
        h.read("", S1), h.disks("a", "a", "a")),
    "wiped secondary is empty": lambda h: (
        h.append("a", id=1, w=3), h.read("a", S1), h.fault("wiped", S1),
        h.read("", S1), h.disks("a", "", "a", snapshot="cut"), h.disks("a", "a", "a")),
    "secondary is wiped during an append": lambda h: (
        h.append("a", id=1, w=3, invoked=1, returned=3), h.at(1), h.fault("wiped", S1),
        h.at(3), h.disks("a", "", "a", snapshot="cut"), h.disks("a", "a", "a")),
    "corruption hides later entries until repaired": lambda h: (
        h.append("a", id=1), h.fault("rotted", S1), h.append("b", id=2),
        h.read("ab", S1), h.disks("ab", "", "ab", snapshot="cut"), h.read("", S1),
        h.fault("repaired", S1), h.read("ab", S1), h.disks("ab", "ab", "ab")),
    "wiped master loses its unreplicated entries": lambda h: (
        h.append("a", id=1, w=2), h.append("b", id=2, w=1),
        h.append("k", id=3, w=1, key="k"), h.read("abk", M), h.fault("wiped", M),
        h.fault("restored", M), h.read("a", M), h.append("c", id=2, w=3),
        h.append("k", id=3, w=3, key="k"), h.read("ack", M), h.disks("ack", "ack", "ack")),
    "wiped master reuses ids": lambda h: (
        h.append("a", id=1), h.append("b", id=2, w=1), h.read("ab", M),
        h.fault("wiped", M), h.append("c", id=2), h.read("ac", S1)),
    "wiped master stores a key again at a later id": lambda h: (
        h.append("a", id=1, w=1), h.append("b", id=2, w=1, key="k"), h.read("ab", M),
        h.fault("wiped", M), h.append("c", "d", id=1), h.append("b", id=3, key="k"),
        h.disks("cdb", "cdb", "cdb")),
    "secondary of a wiped master serves less": lambda h: (
        h.append("a", id=1, w=1), h.read("a", S1), h.fault("wiped", M),
        h.read("", S1), h.disks("", "", "")),
    "one copy wiped and the other corrupt": lambda h: (
        h.append("a", id=1, w=2), h.fault("rotted", S1), h.fault("wiped", M),
        h.fault("repaired", S1), h.disks("", "", "")),
    "corrupt disk may hold anything": lambda h: (
        h.append("a", id=1), h.fault("rotted"), h.disks("x", "x", "", snapshot="cut"),
        h.fault("repaired"), h.read("a", M)),
    "secondary holds an uncommitted entry": lambda h: (
        h.unknown("a"), h.disks("", "a", None, snapshot="cut"), h.append("b", id=1),
        h.disks("b", "b", "b")),
    "snapshot of one disk": lambda h: (
        h.append("a", id=1, w=2), h.disks(None, "", None, snapshot="stopped"),
        h.disks("a", "a", "a")),
    "hashes instead of messages": lambda h: (
        h.append("a", id=1), h.append(ODD, id=2),
        [h.read(None, S1, first=first, is_whole=last == 2, last=last,
                   sha256=digest(["a", ODD][first - 1 : last], first))
         for first, last in ((1, 2), (1, 1), (2, 2), (3, 2))],
        h.disks(["a", ODD], ["a", ODD], ["a", ODD])),
    "no disk snapshot": lambda h: (
        h.append("a", id=1), h.pending("b", id=2), h.unknown("c"), h.read("ab", S1),
        h.append("d", id=4)),
    "pages read in any order": lambda h: (
        [h.append(message, id=entry_id, w=1) for entry_id, message in enumerate("abcd", 1)],
        [h.read(*page) for node in (M, S1) for page in (("bcd", node, 2), ("d", node, 4))],
        h.read("ab", M, is_whole=False)),
    "id returned with an unknown outcome": lambda h: (
        h.unknown("a", first_id=1), h.append("b", id=1), h.disks("b", "b", "b")),
    "provisional id is used by another append": lambda h: (
        h.unknown("a", first_id=1), h.append("b", id=1)),
    "page ends within a batch": lambda h: (
        h.unknown("a", "b", "c"), h.read("ab", M, is_whole=False)),
    "no reads and no disk snapshot": lambda h: (
        h.append("a", id=1), h.append("b", id=5, key="k"), h.append("b", id=5, key="k")),
    "acknowledged in time after healing": lambda h: (
        h.unknown("a", given_up=9.5), h.at(3), h.fault("healed", within_s=4),
        h.unknown("b"), h.append("c", id=1), h.at(10), h.pending("d", id=2),
        h.refused("e", key="of another"), h.disks("cd", "cd", "cd")),
    "next fault comes before the deadline": lambda h: (
        h.fault("healed", within_s=5), h.unknown("a", given_up=9.0), h.fault("kill", M),
        h.disks("", "", "")),
    "refused for an invalid request": lambda h: (
        h.fault("healed", within_s=2), h.append("a", id=1), h.at(10),
        h.append("b", w=4, outcome="refused"), h.disks("a", "a", "a")),
}
"""Histories that look unusual but violate no guarantee."""

PLANTED = {
    "lost at the end": (FindingKind.LOST, lambda h: (
        h.append("a", id=1), h.append("b", id=2), h.disks("a", "a", "a"))),
    "lost though pending": (FindingKind.LOST, lambda h: (
        h.append("a", id=1), h.pending("b", id=2), h.disks("a", "a", "a"))),
    "lost and replaced": (FindingKind.LOST, lambda h: (
        h.append("a", id=1, w=1), h.unknown("b"), h.disks("b", "b", "b"))),
    "lost where disks are hashes": (FindingKind.LOST, lambda h: (
        h.append("a", id=1), h.append("b", id=2), h.hashed_disks("a", "a", "a"))),
    "lost with the master's disk alone": (FindingKind.LOST, lambda h: (
        h.append("a", id=1, w=2), h.fault("wiped", M), h.disks("", "", ""))),
    "stored twice": (FindingKind.DUPLICATE, lambda h: (
        h.append("a", id=1), h.unknown("b"), h.disks("abb", "abb", "abb"))),
    "stored twice under a key": (FindingKind.DUPLICATE, lambda h: (
        h.unknown("a", key="k"), h.append("a", id=1, key="k"), h.disks("aa", "aa", "aa"))),
    "one key stored for two": (FindingKind.DUPLICATE, lambda h: (
        h.append("a", id=1, key="k"), h.append("b", id=2, key="k"),
        h.disks("ab", "ab", "ab"))),
    "entry that no client sent": (FindingKind.PHANTOM, lambda h: (
        h.append("a", id=1), h.disks("ax", "ax", "ax"))),
    "unsent entry that later disappears": (FindingKind.PHANTOM, lambda h: (
        h.append("a", id=1), h.read("ax", S1), h.disks("a", "a", "a"))),
    "unsent entry on one disk": (FindingKind.PHANTOM, lambda h: (
        h.append("a", id=1), h.disks("a", "ax", "a", snapshot="middle"),
        h.disks("a", "a", "a"))),
    "stored though refused": (FindingKind.PHANTOM, lambda h: (
        h.refused("a"), h.disks("a", "a", "a"))),
    "read before it was sent": (FindingKind.PHANTOM, lambda h: (
        h.read("a"), h.append("a", id=1), h.disks("a", "a", "a"))),
    "on a disk before it was sent": (FindingKind.PHANTOM, lambda h: (
        h.disks("a", "", "", snapshot="middle"), h.append("a", id=1),
        h.disks("a", "a", "a"))),
    "half a batch": (
        FindingKind.TORN,
        lambda h: (h.unknown("a", "b"), h.disks("a", "a", "a")),
    ),
    "batch interleaved with another append": (FindingKind.TORN, lambda h: (
        h.unknown("a", "b"), h.unknown("c"), h.disks("acb", "acb", "acb"))),
    "wrong id returned": (FindingKind.INCONSISTENT_ID, lambda h: (
        h.append("a", id=1), h.append("b", id=3), h.disks("ab", "ab", "ab"))),
    "two ids returned for one append": (FindingKind.INCONSISTENT_ID, lambda h: (
        h.append("a", id=1, key="k"), h.append("a", id=2, key="k"),
        h.disks("a", "a", "a"))),
    "one id returned for two appends": (FindingKind.INCONSISTENT_ID, lambda h: (
        h.append("a", id=1), h.append("b", id=1), h.read("a", S2))),
    "stored after a later append": (FindingKind.OUT_OF_ORDER, lambda h: (
        h.append("a", id=2, invoked=1, returned=2),
        h.append("b", id=1, invoked=3, returned=4), h.at(4), h.disks("ba", "ba", "ba"))),
    "unacknowledged append stored before an earlier one": (FindingKind.OUT_OF_ORDER, lambda h: (
        h.append("a", id=2), h.unknown("b"), h.disks("ba", "ba", "ba"))),
    "a gap": (FindingKind.NOT_A_PREFIX, lambda h: (
        [h.append(message, id=entry_id, w=1) for entry_id, message in enumerate("abcd", 1)],
        h.read("abd", S1), h.disks("abcd", "abcd", "abcd"))),
    "ids with a gap": (FindingKind.NOT_A_PREFIX, lambda h: (
        h.append("a", id=1), h.append("b", id=2), h.read("ab", S1, ids=[1, 3]),
        h.disks("ab", "ab", "ab"))),
    "entries in another order": (FindingKind.NOT_A_PREFIX, lambda h: (
        h.unknown("a"), h.unknown("b"), h.read("ba", S1), h.disks("ab", "ab", "ab"))),
    "hash of other entries": (FindingKind.NOT_A_PREFIX, lambda h: (
        h.append("a", id=1), h.read(None, S1, last=1, sha256=digest("b")),
        h.disks("a", "a", "a"))),
    "read and gone": (FindingKind.TAKEN_BACK, lambda h: (
        h.unknown("a"), h.read("a", S1), h.disks("", "", ""))),
    "read and replaced": (FindingKind.TAKEN_BACK, lambda h: (
        h.unknown("a"), h.read("a", S1), h.append("b", id=1), h.disks("b", "b", "b"))),
    "on the master's disk and gone": (FindingKind.TAKEN_BACK, lambda h: (
        h.unknown("a"), h.disks("a", None, None, snapshot="middle"), h.disks("", "", ""))),
    "read returns less than before": (FindingKind.WENT_BACKWARDS, lambda h: (
        h.append("a", id=1, w=2), h.read("a", S1), h.read("", S1),
        h.disks("a", "a", "a"))),
    "read returns less than another client saw": (FindingKind.WENT_BACKWARDS, lambda h: (
        h.append("a", id=1, w=2), h.read("a", S1), h.read("", S1, client=7),
        h.disks("a", "a", "a"))),
    "less after a kill": (FindingKind.WENT_BACKWARDS, lambda h: (
        h.append("a", id=1, w=2), h.read("a", S1), h.fault("kill", S1),
        h.read("", S1), h.disks("a", "a", "a"))),
    "less at the master after a power cut": (FindingKind.WENT_BACKWARDS, lambda h: (
        h.unknown("a"), h.read("a", M), h.fault("lost-power"), h.read("", M),
        h.disks("a", "a", "a"))),
    "acknowledged but not served by the master": (FindingKind.STALE, lambda h: (
        h.append("a", id=1, w=1), h.read("", M), h.disks("a", "a", "a"))),
    "acknowledged by all but not served by a secondary": (FindingKind.STALE, lambda h: (
        h.append("a", id=1, w=3), h.read("", S2), h.disks("a", "a", "a"))),
    "served by a secondary but not by the master": (FindingKind.STALE, lambda h: (
        h.unknown("a"), h.read("a", S1), h.read("", M), h.disks("a", "a", "a"))),
    "on too few disks": (FindingKind.TOO_FEW_DISKS, lambda h: (
        h.append("a", id=1, w=2), h.disks("a", "", "", snapshot="cut"),
        h.disks("a", "a", "a"))),
    "not on the master's disk": (FindingKind.TOO_FEW_DISKS, lambda h: (
        h.append("a", id=1, w=2), h.disks("", "a", "a", snapshot="cut"),
        h.disks("a", "a", "a"))),
    "pending and on no disk": (FindingKind.TOO_FEW_DISKS, lambda h: (
        h.pending("a", id=1, w=3), h.disks("", "", "", snapshot="cut"),
        h.disks("a", "a", "a"))),
    "on too few with one wiped": (FindingKind.TOO_FEW_DISKS, lambda h: (
        h.append("a", id=1, w=3), h.fault("wiped", S1),
        h.disks("a", "", "", snapshot="cut"), h.disks("a", "a", "a"))),
    "on too few after one was wiped": (FindingKind.TOO_FEW_DISKS, lambda h: (
        h.append("a", id=1, w=3), h.fault("wiped", S1), h.append("b", id=2, w=3),
        h.disks("ab", "", "ab", snapshot="cut"), h.disks("ab", "ab", "ab"))),
    "one disk is shorter at the end": (FindingKind.DIVERGED, lambda h: (
        h.append("a", id=1, w=2), h.disks("a", "a", ""))),
    "one disk differs at the end": (FindingKind.DIVERGED, lambda h: (
        h.append("a", id=1, w=2), h.unknown("b"), h.disks("a", "a", "b"))),
    "no response after healing": (FindingKind.NOT_LIVE, lambda h: (
        h.fault("healed", within_s=1.5), h.unknown("a", given_up=9.0), h.at(10),
        h.disks("", "", ""))),
    "response too late": (FindingKind.NOT_LIVE, lambda h: (
        h.fault("healed", within_s=2), h.append("a", id=1, returned=8), h.at(10),
        h.disks("a", "a", "a"))),
    "refused long after healing": (FindingKind.NOT_LIVE, lambda h: (
        h.fault("healed", within_s=2), h.append("a", id=1), h.at(10), h.refused("b"),
        h.disks("a", "a", "a"))),
}

APPENDS_TOO_LATE = {
    "stuck since before healing": lambda h: (
        h.unknown("b", given_up=99.0, invoked=5),
        h.append("c", id=1, invoked=11, returned=11.5)),
    "stuck since soon after healing": lambda h: (
        h.append("b", id=1), h.unknown("c", given_up=99.0, invoked=11.5)),
    "stuck until another append came": lambda h: (
        h.append("b", id=1), h.append("c", id=2, invoked=11.5, returned=50.5),
        h.append("d", id=3, invoked=50, returned=50.5)),
    "stuck when the next fault came": lambda h: (
        h.append("b", id=1), h.unknown("c", given_up=99.0), h.at(50), h.fault("kill")),
    "stored and never on enough nodes": lambda h: (
        [h.pending(message, id=entry_id) for entry_id, message in enumerate("bcd", 1)],),
    "refused with no earlier append": lambda h: (h.at(50), h.refused("b")),
}
"""Histories in which an append waits too long after the faults have healed."""

APPENDS_IN_TIME = {
    "no appends": lambda h: (h.at(50),),
    "given up at once": lambda h: (
        h.unknown("b", given_up=10.01, invoked=9),
        h.append("c", id=1, invoked=50, returned=51)),
    "refused for its key": lambda h: (
        h.refused("b", key="of another"), h.at(50), h.refused("c", key="of another")),
    "pending at its own timeout": lambda h: (
        h.append("b", id=1), h.append("c", id=2, returned=50, outcome="pending")),
    "waited only while a node was down": lambda h: (
        h.append("b", id=1), h.fault("kill"), h.unknown("c", given_up=99.0)),
}

READS_NEVER_SERVED = {
    "every read refused": lambda h: (
        h.read("ab", M), h.refused_read(S1), h.refused_read(S1, first=2)),
    "no read gets a response": lambda h: (h.unanswered_read(S2),),
    "read is interrupted": lambda h: (h.unanswered_read(M, returned=17, given_up=None),),
    "all refused until the next fault": lambda h: (
        h.refused_read(S1), h.fault("kill", S1), h.fault("start", S1),
        h.read("ab", S1)),
    "all refused except those sent before the deadline": lambda h: (
        h.read("ab", S1, invoked=6), h.refused_read(S1)),
    "refused after healing": lambda h: (
        h.fault("kill", S1), h.fault("healed", within_s=2), h.append("c", id=3),
        h.at(30), h.refused_read(S1), h.append("d", id=4)),
}
"""Histories in which a node serves no read long after the faults have healed."""

READS_IN_TIME = {
    "refused or unanswered before the deadline": lambda h: (
        h.refused_read(S1, invoked=6), h.unanswered_read(S2, invoked=6)),
    "one success among failures": lambda h: (
        h.refused_read(S1), h.unanswered_read(S1), h.read("ab", S1),
        h.refused_read(S1)),
    "one success after the next fault": lambda h: (
        h.refused_read(S1), h.read("ab", S1, returned=99), h.fault("kill", S1)),
    "refused for an invalid request": lambda h: (
        h.refused_read(S1, is_conditional=True), h.unanswered_read(S1, is_conditional=True),
        h.refused_read(S1, first=3)),
    "still running at the next fault": lambda h: (
        h.refused_read(S1, returned=90), h.unanswered_read(S2, given_up=90),
        h.unanswered_read(M, given_up=None), h.fault("kill"), h.refused_read(S1)),
    "still running at the disk snapshot": lambda h: (
        h.refused_read(S1, returned=90), h.disks("ab", "ab", "ab", snapshot="middle"),
        h.refused_read(S2)),
    "refused by a node that was killed": lambda h: (
        h.fault("kill", S1), h.refused_read(S1), h.fault("healed"), h.refused_read(S1)),
}
# fmt: on


def finding_texts(history):
    return [str(finding) for finding in history.check().findings]


@pytest.mark.parametrize("make", VALID_HISTORIES.values(), ids=VALID_HISTORIES)
def test_valid_history_has_no_findings(make):
    make(history := HistoryBuilder())
    assert finding_texts(history) == []


@pytest.mark.parametrize(("kind", "plant"), PLANTED.values(), ids=PLANTED)
def test_checker_finds_exactly_the_planted_violation(kind, plant):
    plant(history := HistoryBuilder())
    assert history.kinds() == [kind], finding_texts(history)


# fmt: off
BY_MODE = {  # the findings with a fixed master, and with failover
    "first node lags": (["stale"], [], lambda h: (
        h.append("a", id=1, w=2), h.read("a", S1), h.read("", M))),
    "first node lacks an acknowledged entry": (["too-few-disks"], [], lambda h: (
        h.append("a", id=1, w=2), h.disks("", "a", "a", snapshot="cut"), h.disks("a", "a", "a"))),
    "first node has an entry that is truncated later": (["taken-back"], [], lambda h: (
        h.unknown("x"), h.disks("x", "", "", snapshot="cut"), h.append("a", id=1),
        h.disks("a", "a", "a"))),
    "entry with w=1 is on one disk": ([], ["too-few-disks"], lambda h: (
        h.append("a", id=1, w=1), h.disks("a", "", "", snapshot="cut"), h.disks("a", "a", "a"))),
    "pending entry is on one disk": ([], ["too-few-disks"], lambda h: (
        h.pending("a", id=1), h.disks("a", "", "", snapshot="cut"), h.disks("a", "a", "a"))),
    "entry is lost with the first node's disk": ([], ["lost"], lambda h: (
        h.append("a", id=1, w=1), h.fault("wiped", M), h.disks("", "", ""))),
    "linearizable read misses an acknowledged entry": (["stale"], ["stale"], lambda h: (
        h.append("a", id=1, w=2), h.read("", S1, is_linearizable=True))),
    "linearizable read misses an entry that was read": (["stale"], ["stale"], lambda h: (
        h.unknown("a"), h.read("a", S2), h.read("", S1, is_linearizable=True))),
}
# fmt: on


@pytest.mark.parametrize(("fixed", "elected", "make"), BY_MODE.values(), ids=BY_MODE)
def test_findings_depend_on_whether_the_master_is_elected(fixed, elected, make):
    for failover, expected in ((False, fixed), (True, elected)):
        make(history := HistoryBuilder(failover=failover))
        assert history.kinds() == expected, finding_texts(history)


def test_planted_violations_cover_every_kind():
    assert {kind for kind, _ in PLANTED.values()} == set(FindingKind)


def appended_before_healing():
    """Record an abandoned append, and then a recovery at time 10 with a 2 s deadline."""
    history = HistoryBuilder()
    history.unknown("a", given_up=3.0)
    history.at(9)
    history.fault("healed", within_s=2)
    return history


def long_after_healing():
    """Record two entries on three nodes, the second stored after the faults had healed."""
    history = HistoryBuilder()
    history.append("a", id=1)
    history.read("a", S1)
    history.fault("healed", within_s=2)
    history.append("b", id=2)
    history.at(15)
    return history


@pytest.mark.parametrize(
    ("begin", "late", "in_time"),
    [
        (appended_before_healing, APPENDS_TOO_LATE, APPENDS_IN_TIME),
        (long_after_healing, READS_NEVER_SERVED, READS_IN_TIME),
    ],
)
def test_only_the_slow_operation_is_reported_and_only_once(begin, late, in_time):
    for name, plant in late.items():
        plant(history := begin())
        [finding] = finding_texts(history)
        assert finding.startswith("not-live: line "), name
    for name, make in in_time.items():
        make(history := begin())
        assert finding_texts(history) == [], name


def test_liveness_findings_give_the_operation_and_the_delay():
    APPENDS_TOO_LATE["stuck since before healing"](history := appended_before_healing())
    assert finding_texts(history) == [
        "not-live: line 4: an append waited for 87.000 s after the recovery deadline"
    ]
    history = long_after_healing()
    history.refused_read(S1)
    history.refused_read(S1)
    history.unanswered_read(S1)
    history.unanswered_read(S2)
    first = "the first was sent {}.000 s after the faults healed"
    assert finding_texts(history) == [
        (
            f"not-live: line 6: {S1} served no read after the recovery deadline, "
            f"and refused 2 of 3 reads; {first.format(11)}"
        ),
        (
            f"not-live: line 9: {S2} served no read after the recovery deadline, "
            f"and refused 0 of 1 reads; {first.format(17)}"
        ),
    ]


def test_finding_shortens_a_long_message():
    history = HistoryBuilder()
    history.append("x" * 100_000, id=1)
    history.disks("", "", "")
    [finding] = history.check().findings
    assert len(finding.text) < 200
    assert f"'{'x' * 80}'… (100000 characters) was acknowledged" in finding.text


def test_report_shows_the_first_findings_of_each_kind_and_counts_the_rest():
    findings = [HistoryFinding(FindingKind.LOST, line, "gone") for line in (2, 3, 4)]
    findings.append(HistoryFinding(FindingKind.PHANTOM, 0, "came"))
    assert list(summarize_findings(findings, 2)) == [
        "lost: line 2: gone", "lost: line 3: gone", "phantom: came", "lost: and 1 more",
    ]  # fmt: skip
