"""The checker finds each kind of violation in hand-written histories, and accepts valid ones."""

import pytest

from replog.history.findings import FindingKind, HistoryFinding, summarize_findings
from tests.history.made import S1, S2, M, Made, digest

ODD = '"é\u2028\\'

# fmt: off
GOOD = {
    "empty history": lambda made: (),
    "acknowledged, read and on all disks": lambda made: (
        made.append("a", "b", id=1), made.append("c", id=3, w=1), made.read("abc", M),
        made.read("ab", S1), made.read("b", S2, first=2), made.disks("abc", "abc", "abc")),
    "unacknowledged append is stored late": lambda made: (
        made.unknown("a"), made.append("b", id=1), made.read("b", M), made.disks("ba", "ba", "ba")),
    "unacknowledged append is never stored": lambda made: (
        made.unknown("a"), made.append("b", id=1), made.disks("b", "b", "b")),
    "unacknowledged batch is stored completely": lambda made: (
        made.unknown("a", "b"), made.disks("ab", "ab", "ab")),
    "refused, then accepted with the same key": lambda made: (
        made.refused("a", key="k"), made.append("b", id=1), made.append("a", id=2, key="k"),
        made.disks("ba", "ba", "ba")),
    "stored, then refused when retried": lambda made: (
        made.unknown("a", key="k"), made.refused("a", key="k"), made.disks("a", "a", "a")),
    "retry returns the original id": lambda made: (
        made.unknown("a", key="k"), made.append("b", id=2), made.append("a", id=1, key="k"),
        made.disks("ab", "ab", "ab")),
    "key of another append is refused": lambda made: (
        made.append("a", id=1, key="k"), made.refused("b", key="k"), made.disks("a", "a", "a")),
    "concurrent appends in any order": lambda made: (
        made.append("a", id=2, invoked=1, returned=4),
        made.append("b", id=1, invoked=2, returned=3), made.at(4), made.disks("ba", "ba", "ba")),
    "read concurrent with an append": lambda made: (
        made.append("a", id=1, invoked=1, returned=9), made.at(2), made.read("", M),
        made.read("a", M), made.read("", S1), made.at(9), made.disks("a", "a", "a")),
    "secondary without a master lags": lambda made: (
        made.append("a", id=1, w=3), made.read("", S1, has_master=False),
        made.disks("a", "a", "a")),
    "secondary outside the write concern lags": lambda made: (
        made.append("a", id=1, w=2), made.read("", S1), made.read("", S2),
        made.disks("a", "a", "a")),
    "page ends early": lambda made: (
        made.append("a", "b", id=1), made.read("ab", M), made.read("a", M, is_whole=False),
        made.read("", M, first=9), made.disks("ab", "ab", "ab")),
    "secondary serves less after a power loss": lambda made: (
        made.append("a", id=1, w=2), made.read("a", S1), made.fault("lost-power"),
        made.read("", S1), made.disks("a", "a", "a")),
    "wiped secondary is empty": lambda made: (
        made.append("a", id=1, w=3), made.read("a", S1), made.fault("wiped", S1),
        made.read("", S1), made.disks("a", "", "a", snapshot="cut"), made.disks("a", "a", "a")),
    "secondary is wiped during an append": lambda made: (
        made.append("a", id=1, w=3, invoked=1, returned=3), made.at(1), made.fault("wiped", S1),
        made.at(3), made.disks("a", "", "a", snapshot="cut"), made.disks("a", "a", "a")),
    "corruption hides later entries until repaired": lambda made: (
        made.append("a", id=1), made.fault("rotted", S1), made.append("b", id=2),
        made.read("ab", S1), made.disks("ab", "", "ab", snapshot="cut"), made.read("", S1),
        made.fault("repaired", S1), made.read("ab", S1), made.disks("ab", "ab", "ab")),
    "wiped master loses its unreplicated entries": lambda made: (
        made.append("a", id=1, w=2), made.append("b", id=2, w=1),
        made.append("k", id=3, w=1, key="k"), made.read("abk", M), made.fault("wiped", M),
        made.fault("restored", M), made.read("a", M), made.append("c", id=2, w=3),
        made.append("k", id=3, w=3, key="k"), made.read("ack", M), made.disks("ack", "ack", "ack")),
    "wiped master reuses ids": lambda made: (
        made.append("a", id=1), made.append("b", id=2, w=1), made.read("ab", M),
        made.fault("wiped", M), made.append("c", id=2), made.read("ac", S1)),
    "wiped master stores a key again at a later id": lambda made: (
        made.append("a", id=1, w=1), made.append("b", id=2, w=1, key="k"), made.read("ab", M),
        made.fault("wiped", M), made.append("c", "d", id=1), made.append("b", id=3, key="k"),
        made.disks("cdb", "cdb", "cdb")),
    "secondary of a wiped master serves less": lambda made: (
        made.append("a", id=1, w=1), made.read("a", S1), made.fault("wiped", M),
        made.read("", S1), made.disks("", "", "")),
    "one copy wiped and the other corrupt": lambda made: (
        made.append("a", id=1, w=2), made.fault("rotted", S1), made.fault("wiped", M),
        made.fault("repaired", S1), made.disks("", "", "")),
    "corrupt disk may hold anything": lambda made: (
        made.append("a", id=1), made.fault("rotted"), made.disks("x", "x", "", snapshot="cut"),
        made.fault("repaired"), made.read("a", M)),
    "secondary holds an uncommitted entry": lambda made: (
        made.unknown("a"), made.disks("", "a", None, snapshot="cut"), made.append("b", id=1),
        made.disks("b", "b", "b")),
    "snapshot of one disk": lambda made: (
        made.append("a", id=1, w=2), made.disks(None, "", None, snapshot="stopped"),
        made.disks("a", "a", "a")),
    "hashes instead of messages": lambda made: (
        made.append("a", id=1), made.append(ODD, id=2),
        [made.read(None, S1, first=first, is_whole=last == 2, last=last,
                   sha256=digest(["a", ODD][first - 1 : last], first))
         for first, last in ((1, 2), (1, 1), (2, 2), (3, 2))],
        made.disks(["a", ODD], ["a", ODD], ["a", ODD])),
    "no disk snapshot": lambda made: (
        made.append("a", id=1), made.pending("b", id=2), made.unknown("c"), made.read("ab", S1),
        made.append("d", id=4)),
    "pages read in any order": lambda made: (
        [made.append(message, id=place, w=1) for place, message in enumerate("abcd", 1)],
        [made.read(*page) for node in (M, S1) for page in (("bcd", node, 2), ("d", node, 4))],
        made.read("ab", M, is_whole=False)),
    "id returned with an unknown outcome": lambda made: (
        made.unknown("a", first_id=1), made.append("b", id=1), made.disks("b", "b", "b")),
    "provisional id is used by another append": lambda made: (
        made.unknown("a", first_id=1), made.append("b", id=1)),
    "page ends within a batch": lambda made: (
        made.unknown("a", "b", "c"), made.read("ab", M, is_whole=False)),
    "no reads and no disk snapshot": lambda made: (
        made.append("a", id=1), made.append("b", id=5, key="k"), made.append("b", id=5, key="k")),
    "acknowledged in time after healing": lambda made: (
        made.unknown("a", given_up=9.5), made.at(3), made.fault("healed", within_s=4),
        made.unknown("b"), made.append("c", id=1), made.at(10), made.pending("d", id=2),
        made.refused("e", key="of another"), made.disks("cd", "cd", "cd")),
    "next fault comes before the deadline": lambda made: (
        made.fault("healed", within_s=5), made.unknown("a", given_up=9.0), made.fault("kill", M),
        made.disks("", "", "")),
    "refused for an invalid request": lambda made: (
        made.fault("healed", within_s=2), made.append("a", id=1), made.at(10),
        made.append("b", w=4, outcome="refused"), made.disks("a", "a", "a")),
}
"""Histories that look unusual but violate no guarantee."""

PLANTED = {
    "lost at the end": (FindingKind.LOST, lambda made: (
        made.append("a", id=1), made.append("b", id=2), made.disks("a", "a", "a"))),
    "lost though pending": (FindingKind.LOST, lambda made: (
        made.append("a", id=1), made.pending("b", id=2), made.disks("a", "a", "a"))),
    "lost and replaced": (FindingKind.LOST, lambda made: (
        made.append("a", id=1, w=1), made.unknown("b"), made.disks("b", "b", "b"))),
    "lost where disks are hashes": (FindingKind.LOST, lambda made: (
        made.append("a", id=1), made.append("b", id=2), made.hashed_disks("a", "a", "a"))),
    "lost with the master's disk alone": (FindingKind.LOST, lambda made: (
        made.append("a", id=1, w=2), made.fault("wiped", M), made.disks("", "", ""))),
    "stored twice": (FindingKind.DUPLICATE, lambda made: (
        made.append("a", id=1), made.unknown("b"), made.disks("abb", "abb", "abb"))),
    "stored twice under a key": (FindingKind.DUPLICATE, lambda made: (
        made.unknown("a", key="k"), made.append("a", id=1, key="k"), made.disks("aa", "aa", "aa"))),
    "one key stored for two": (FindingKind.DUPLICATE, lambda made: (
        made.append("a", id=1, key="k"), made.append("b", id=2, key="k"),
        made.disks("ab", "ab", "ab"))),
    "entry that no client sent": (FindingKind.PHANTOM, lambda made: (
        made.append("a", id=1), made.disks("ax", "ax", "ax"))),
    "unsent entry that later disappears": (FindingKind.PHANTOM, lambda made: (
        made.append("a", id=1), made.read("ax", S1), made.disks("a", "a", "a"))),
    "unsent entry on one disk": (FindingKind.PHANTOM, lambda made: (
        made.append("a", id=1), made.disks("a", "ax", "a", snapshot="middle"),
        made.disks("a", "a", "a"))),
    "stored though refused": (FindingKind.PHANTOM, lambda made: (
        made.refused("a"), made.disks("a", "a", "a"))),
    "read before it was sent": (FindingKind.PHANTOM, lambda made: (
        made.read("a"), made.append("a", id=1), made.disks("a", "a", "a"))),
    "on a disk before it was sent": (FindingKind.PHANTOM, lambda made: (
        made.disks("a", "", "", snapshot="middle"), made.append("a", id=1),
        made.disks("a", "a", "a"))),
    "half a batch": (
        FindingKind.TORN,
        lambda made: (made.unknown("a", "b"), made.disks("a", "a", "a")),
    ),
    "batch interleaved with another append": (FindingKind.TORN, lambda made: (
        made.unknown("a", "b"), made.unknown("c"), made.disks("acb", "acb", "acb"))),
    "wrong id returned": (FindingKind.INCONSISTENT_ID, lambda made: (
        made.append("a", id=1), made.append("b", id=3), made.disks("ab", "ab", "ab"))),
    "two ids returned for one append": (FindingKind.INCONSISTENT_ID, lambda made: (
        made.append("a", id=1, key="k"), made.append("a", id=2, key="k"),
        made.disks("a", "a", "a"))),
    "one id returned for two appends": (FindingKind.INCONSISTENT_ID, lambda made: (
        made.append("a", id=1), made.append("b", id=1), made.read("a", S2))),
    "stored after a later append": (FindingKind.OUT_OF_ORDER, lambda made: (
        made.append("a", id=2, invoked=1, returned=2),
        made.append("b", id=1, invoked=3, returned=4), made.at(4), made.disks("ba", "ba", "ba"))),
    "unacknowledged append stored before an earlier one": (FindingKind.OUT_OF_ORDER, lambda made: (
        made.append("a", id=2), made.unknown("b"), made.disks("ba", "ba", "ba"))),
    "a gap": (FindingKind.NOT_A_PREFIX, lambda made: (
        [made.append(message, id=place, w=1) for place, message in enumerate("abcd", 1)],
        made.read("abd", S1), made.disks("abcd", "abcd", "abcd"))),
    "ids with a gap": (FindingKind.NOT_A_PREFIX, lambda made: (
        made.append("a", id=1), made.append("b", id=2), made.read("ab", S1, ids=[1, 3]),
        made.disks("ab", "ab", "ab"))),
    "entries in another order": (FindingKind.NOT_A_PREFIX, lambda made: (
        made.unknown("a"), made.unknown("b"), made.read("ba", S1), made.disks("ab", "ab", "ab"))),
    "hash of other entries": (FindingKind.NOT_A_PREFIX, lambda made: (
        made.append("a", id=1), made.read(None, S1, last=1, sha256=digest("b")),
        made.disks("a", "a", "a"))),
    "read and gone": (FindingKind.TAKEN_BACK, lambda made: (
        made.unknown("a"), made.read("a", S1), made.disks("", "", ""))),
    "read and replaced": (FindingKind.TAKEN_BACK, lambda made: (
        made.unknown("a"), made.read("a", S1), made.append("b", id=1), made.disks("b", "b", "b"))),
    "on the master's disk and gone": (FindingKind.TAKEN_BACK, lambda made: (
        made.unknown("a"), made.disks("a", None, None, snapshot="middle"), made.disks("", "", ""))),
    "read returns less than before": (FindingKind.WENT_BACKWARDS, lambda made: (
        made.append("a", id=1, w=2), made.read("a", S1), made.read("", S1),
        made.disks("a", "a", "a"))),
    "read returns less than another client saw": (FindingKind.WENT_BACKWARDS, lambda made: (
        made.append("a", id=1, w=2), made.read("a", S1), made.read("", S1, client=7),
        made.disks("a", "a", "a"))),
    "less after a kill": (FindingKind.WENT_BACKWARDS, lambda made: (
        made.append("a", id=1, w=2), made.read("a", S1), made.fault("kill", S1),
        made.read("", S1), made.disks("a", "a", "a"))),
    "less at the master after a power cut": (FindingKind.WENT_BACKWARDS, lambda made: (
        made.unknown("a"), made.read("a", M), made.fault("lost-power"), made.read("", M),
        made.disks("a", "a", "a"))),
    "acknowledged but not served by the master": (FindingKind.STALE, lambda made: (
        made.append("a", id=1, w=1), made.read("", M), made.disks("a", "a", "a"))),
    "acknowledged by all but not served by a secondary": (FindingKind.STALE, lambda made: (
        made.append("a", id=1, w=3), made.read("", S2), made.disks("a", "a", "a"))),
    "served by a secondary but not by the master": (FindingKind.STALE, lambda made: (
        made.unknown("a"), made.read("a", S1), made.read("", M), made.disks("a", "a", "a"))),
    "on too few disks": (FindingKind.TOO_FEW_DISKS, lambda made: (
        made.append("a", id=1, w=2), made.disks("a", "", "", snapshot="cut"),
        made.disks("a", "a", "a"))),
    "not on the master's disk": (FindingKind.TOO_FEW_DISKS, lambda made: (
        made.append("a", id=1, w=2), made.disks("", "a", "a", snapshot="cut"),
        made.disks("a", "a", "a"))),
    "pending and on no disk": (FindingKind.TOO_FEW_DISKS, lambda made: (
        made.pending("a", id=1, w=3), made.disks("", "", "", snapshot="cut"),
        made.disks("a", "a", "a"))),
    "on too few with one wiped": (FindingKind.TOO_FEW_DISKS, lambda made: (
        made.append("a", id=1, w=3), made.fault("wiped", S1),
        made.disks("a", "", "", snapshot="cut"), made.disks("a", "a", "a"))),
    "on too few after one was wiped": (FindingKind.TOO_FEW_DISKS, lambda made: (
        made.append("a", id=1, w=3), made.fault("wiped", S1), made.append("b", id=2, w=3),
        made.disks("ab", "", "ab", snapshot="cut"), made.disks("ab", "ab", "ab"))),
    "one disk is shorter at the end": (FindingKind.DIVERGED, lambda made: (
        made.append("a", id=1, w=2), made.disks("a", "a", ""))),
    "one disk differs at the end": (FindingKind.DIVERGED, lambda made: (
        made.append("a", id=1, w=2), made.unknown("b"), made.disks("a", "a", "b"))),
    "no response after healing": (FindingKind.NOT_LIVE, lambda made: (
        made.fault("healed", within_s=1.5), made.unknown("a", given_up=9.0), made.at(10),
        made.disks("", "", ""))),
    "response too late": (FindingKind.NOT_LIVE, lambda made: (
        made.fault("healed", within_s=2), made.append("a", id=1, returned=8), made.at(10),
        made.disks("a", "a", "a"))),
    "refused long after healing": (FindingKind.NOT_LIVE, lambda made: (
        made.fault("healed", within_s=2), made.append("a", id=1), made.at(10), made.refused("b"),
        made.disks("a", "a", "a"))),
}

APPENDS_TOO_LATE = {
    "stuck since before healing": lambda made: (
        made.unknown("b", given_up=99.0, invoked=5),
        made.append("c", id=1, invoked=11, returned=11.5)),
    "stuck since soon after healing": lambda made: (
        made.append("b", id=1), made.unknown("c", given_up=99.0, invoked=11.5)),
    "stuck until another append came": lambda made: (
        made.append("b", id=1), made.append("c", id=2, invoked=11.5, returned=50.5),
        made.append("d", id=3, invoked=50, returned=50.5)),
    "stuck when the next fault came": lambda made: (
        made.append("b", id=1), made.unknown("c", given_up=99.0), made.at(50), made.fault("kill")),
    "stored and never on enough nodes": lambda made: (
        [made.pending(message, id=place) for place, message in enumerate("bcd", 1)],),
    "refused with no earlier append": lambda made: (made.at(50), made.refused("b")),
}
"""Histories in which an append waits too long after the faults have healed."""

APPENDS_IN_TIME = {
    "no appends": lambda made: (made.at(50),),
    "given up at once": lambda made: (
        made.unknown("b", given_up=10.01, invoked=9),
        made.append("c", id=1, invoked=50, returned=51)),
    "refused for its key": lambda made: (
        made.refused("b", key="of another"), made.at(50), made.refused("c", key="of another")),
    "pending at its own timeout": lambda made: (
        made.append("b", id=1), made.append("c", id=2, returned=50, outcome="pending")),
    "waited only while a node was down": lambda made: (
        made.append("b", id=1), made.fault("kill"), made.unknown("c", given_up=99.0)),
}

READS_IN_VAIN = {
    "every read refused": lambda made: (
        made.read("ab", M), made.refused_read(S1), made.refused_read(S1, first=2)),
    "no read gets a response": lambda made: (made.unanswered_read(S2),),
    "read is interrupted": lambda made: (made.unanswered_read(M, returned=17, given_up=None),),
    "all refused until the next fault": lambda made: (
        made.refused_read(S1), made.fault("kill", S1), made.fault("start", S1),
        made.read("ab", S1)),
    "all refused except those sent before the deadline": lambda made: (
        made.read("ab", S1, invoked=6), made.refused_read(S1)),
    "refused after healing": lambda made: (
        made.fault("kill", S1), made.fault("healed", within_s=2), made.append("c", id=3),
        made.at(30), made.refused_read(S1), made.append("d", id=4)),
}
"""Histories in which a node serves no read long after the faults have healed."""

READS_IN_TIME = {
    "refused or unanswered before the deadline": lambda made: (
        made.refused_read(S1, invoked=6), made.unanswered_read(S2, invoked=6)),
    "one success among failures": lambda made: (
        made.refused_read(S1), made.unanswered_read(S1), made.read("ab", S1),
        made.refused_read(S1)),
    "one success after the next fault": lambda made: (
        made.refused_read(S1), made.read("ab", S1, returned=99), made.fault("kill", S1)),
    "refused for an invalid request": lambda made: (
        made.refused_read(S1, is_conditional=True), made.unanswered_read(S1, is_conditional=True),
        made.refused_read(S1, first=3)),
    "still running at the next fault": lambda made: (
        made.refused_read(S1, returned=90), made.unanswered_read(S2, given_up=90),
        made.unanswered_read(M, given_up=None), made.fault("kill"), made.refused_read(S1)),
    "still running at the disk snapshot": lambda made: (
        made.refused_read(S1, returned=90), made.disks("ab", "ab", "ab", snapshot="middle"),
        made.refused_read(S2)),
    "refused by a node that was killed": lambda made: (
        made.fault("kill", S1), made.refused_read(S1), made.fault("healed"), made.refused_read(S1)),
}
# fmt: on


def found(made):
    return [str(finding) for finding in made.judge().findings]


@pytest.mark.parametrize("make", GOOD.values(), ids=GOOD)
def test_valid_history_has_no_findings(make):
    make(made := Made())
    assert found(made) == []


@pytest.mark.parametrize(("kind", "plant"), PLANTED.values(), ids=PLANTED)
def test_checker_finds_exactly_the_planted_violation(kind, plant):
    plant(made := Made())
    assert made.kinds() == [kind], found(made)


def test_planted_violations_cover_every_kind():
    assert {kind for kind, _ in PLANTED.values()} == set(FindingKind)


def appended_before_healing():
    """Record an abandoned append, and then a recovery at time 10 with a 2 s deadline."""
    made = Made()
    made.unknown("a", given_up=3.0)
    made.at(9)
    made.fault("healed", within_s=2)
    return made


def long_after_healing():
    """Record two entries on three nodes, the second stored after the faults had healed."""
    made = Made()
    made.append("a", id=1)
    made.read("a", S1)
    made.fault("healed", within_s=2)
    made.append("b", id=2)
    made.at(15)
    return made


@pytest.mark.parametrize(
    ("begin", "late", "in_time"),
    [
        (appended_before_healing, APPENDS_TOO_LATE, APPENDS_IN_TIME),
        (long_after_healing, READS_IN_VAIN, READS_IN_TIME),
    ],
)
def test_only_the_slow_operation_is_reported_and_only_once(begin, late, in_time):
    for name, plant in late.items():
        plant(made := begin())
        [finding] = found(made)
        assert finding.startswith("not-live: line "), name
    for name, make in in_time.items():
        make(made := begin())
        assert found(made) == [], name


def test_liveness_findings_give_the_operation_and_the_delay():
    APPENDS_TOO_LATE["stuck since before healing"](made := appended_before_healing())
    assert found(made) == [
        "not-live: line 4: an append waited for 87.000 s after the recovery deadline"
    ]
    made = long_after_healing()
    made.refused_read(S1)
    made.refused_read(S1)
    made.unanswered_read(S1)
    made.unanswered_read(S2)
    first = "the first was sent {}.000 s after the faults healed"
    assert found(made) == [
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
    made = Made()
    made.append("x" * 100_000, id=1)
    made.disks("", "", "")
    [finding] = made.judge().findings
    assert len(finding.text) < 200
    assert f"'{'x' * 80}'… (100000 characters) was acknowledged" in finding.text


def test_report_shows_the_first_findings_of_each_kind_and_counts_the_rest():
    findings = [HistoryFinding(FindingKind.LOST, line, "gone") for line in (2, 3, 4)]
    findings.append(HistoryFinding(FindingKind.PHANTOM, 0, "came"))
    assert list(summarize_findings(findings, 2)) == [
        "lost: line 2: gone", "lost: line 3: gone", "phantom: came", "lost: and 1 more",
    ]  # fmt: skip
