"""What nodes say in their logs becomes pictures, in the order of cause and effect."""

import json

from replog.lesson.recording import BURST_MS, CLIENT, Observation, Recording, fact_in

A, B, C = (f"http://127.0.0.1:{port}" for port in (8000, 8001, 8002))
IDS = {"a": A, "b": B, "c": C}


def tape():
    made = Recording({C: 8002, A: 8000, B: 8001})
    made.by_id = IDS
    made.nodes[A].role = "master"
    return made


def kinds(moments):
    return [moment.kind for moment in moments]


def line(url, **fields):
    record = {"time": "2026-01-02T03:04:05.678Z", "url": url, "message": "any text", **fields}
    return fact_in(json.dumps(record))


def test_log_records_are_recognized_by_their_fields_whatever_the_message_says():
    received = line(B, step="received", entry_id=7, sender=A)
    assert (received.kind, received.node, received.other, received.id) == ("received", B, A, 7)
    assert line(B, step="acknowledged", entry_id=7) is None
    assert line(A, step="acknowledged", entry_id=7, sender=B).kind == "acked"
    vote = line(C, event="vote-granted", candidate="b", epoch=3)
    assert (vote.kind, vote.other) == ("vote", "b")
    assert line(C, event="vote-rejected", candidate="b", epoch=3).kind == "no"
    assert line(C, event="log-truncated", last_id=5).id == 5
    assert line(C, message="votes for b in epoch 3") is None
    assert fact_in("Traceback (most recent call last):") is None


def test_a_cause_is_shown_before_its_effect_whichever_was_logged_first():
    shown = tape()
    shown.hear(Observation(3, "acked", A, B, 1))
    shown.hear(Observation(1, "received", B, A, 1))
    shown.hear(Observation(2, "stored", B, id=1))
    shown.hear(Observation(2, "appended", A, id=1))
    shown.hear(Observation(1, "ask", A, "tea", 1, "tea"))
    assert [*shown.moments(3 + BURST_MS - 1)] == [], "more may follow"
    moments = [*shown.moments(3 + BURST_MS)]
    assert kinds(moments) == ["ask", "appended", "received", "stored", "acked"]
    assert [(one.start, one.to) for m in moments for one in m.picture.flights] == [
        (CLIENT, "A"),
        ("A", "B"),
        ("B", "A"),
    ]
    states = [[row.state for row in moment.picture.nodes[1].log] for moment in moments]
    assert states == [[], [], [0], [1], [1]]


def test_an_election_is_shown_vote_by_vote():
    shown = tape()
    for url in (A, C):
        shown.hear(Observation(0, "dead", url))
    shown.hear(Observation(1000, "elected", B))
    shown.hear(Observation(1001, "stands", B))
    shown.hear(Observation(1002, "no", C, "b"))
    shown.hear(Observation(1003, "up", C, "c"))
    moments = [*shown.moments(2000)]
    assert kinds(moments) == ["dead", "up", "stands", "vote", "elected"]
    assert [one.text for one in moments[3].picture.flights] == ["no"]
    assert shown.votes == {}
    assert moments[-1].picture.nodes[1].role == "master"


def test_what_is_far_apart_is_no_cause_and_effect():
    shown = tape()
    shown.hear(Observation(0, "late", B, id=3))
    shown.hear(Observation(BURST_MS + 1, "dead", C))
    assert kinds(shown.moments(1000)) == ["late", "dead"]


def test_a_node_that_lacks_entries_asks_and_is_refused_once_however_often_it_tries():
    shown = tape()
    for at in (0, 500):
        shown.hear(Observation(at, "no", A, "c"))
    moments = [*shown.moments(1000)]
    assert kinds(moments) == ["tries", "vote"]
    assert moments[0].picture.nodes[2].role == "candidate"
    assert [(one.start, one.to, one.text) for m in moments for one in m.picture.flights] == [
        ("C", "A", "vote?"),
        ("A", "C", "no"),
    ]


def test_what_was_before_the_scene_and_is_heard_late_changes_nothing():
    shown = tape()
    first = shown.begin(100)
    shown.hear(Observation(99, "up", A, "a"))
    assert [*shown.moments(1000)] == []
    assert shown.picture() == first


def test_an_entry_keeps_its_text_where_a_killed_node_did_not_tell_of_it():
    shown = tape()
    shown.texts[7] = "plum"
    shown.hear(Observation(1, "stored", B, id=7))
    [moment] = shown.moments(1 + BURST_MS)
    assert [row.message for row in moment.picture.nodes[1].log] == ["plum"]


def test_conflicting_entries_show_the_epochs_in_which_they_were_appended():
    shown = tape()
    shown.nodes[A].epoch = 1
    shown.hear(Observation(0, "appended", A, id=6))
    shown.hear(Observation(1000, "elected", B, epoch=2))
    shown.hear(Observation(1001, "appended", B, id=6))
    shown.hear(Observation(1002, "received", C, B, 6))
    *_, last = shown.moments(2000)
    assert [node.log[0].epoch for node in last.picture.nodes] == [1, 2, 2]


def test_a_rejected_pre_vote_is_shown_before_an_election_that_follows_immediately():
    shown = tape()
    shown.hear(Observation(0, "no", A, "c"))
    shown.hear(Observation(1, "stands", A, epoch=2))
    shown.hear(Observation(2, "vote", C, "a", epoch=2))
    assert kinds(shown.moments(1000)) == ["tries", "vote", "stands", "vote"]
