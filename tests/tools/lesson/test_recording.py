"""The recording turns log records into frames, ordered by cause and effect."""

import json

from replog.tools.lesson.recording import (
    CLIENT,
    EVENT_BURST_GAP_MS,
    Observation,
    Recording,
    parse_log_line,
)

A, B, C = (f"http://127.0.0.1:{port}" for port in (8000, 8001, 8002))
IDS = {"a": A, "b": B, "c": C}


def new_recording():
    recording = Recording({C: 8002, A: 8000, B: 8001})
    recording.urls_by_id = IDS
    recording.nodes[A].role = "master"
    return recording


def kinds(frames):
    return [frame.kind for frame in frames]


def parse_record(url, **fields):
    record = {"time": "2026-01-02T03:04:05.678Z", "url": url, "message": "any text", **fields}
    return parse_log_line(json.dumps(record))


def test_log_records_are_recognized_by_their_fields_whatever_the_message_says():
    received = parse_record(B, step="received", entry_id=7, sender=A)
    assert (received.kind, received.node, received.other, received.id) == ("received", B, A, 7)
    assert parse_record(B, step="acknowledged", entry_id=7) is None
    assert parse_record(A, step="acknowledged", entry_id=7, sender=B).kind == "acked"
    vote = parse_record(C, event="vote-granted", candidate="b", epoch=3)
    assert (vote.kind, vote.other) == ("vote", "b")
    assert parse_record(C, event="vote-rejected", candidate="b", epoch=3).kind == "vote-rejected"
    assert parse_record(C, event="log-truncated", last_id=5).id == 5
    assert parse_record(C, message="votes for b in epoch 3") is None
    assert parse_log_line("Traceback (most recent call last):") is None


def test_cause_is_shown_before_its_effect_regardless_of_log_order():
    recording = new_recording()
    recording.record(Observation(3, "acked", A, B, 1))
    recording.record(Observation(1, "received", B, A, 1))
    recording.record(Observation(2, "stored", B, id=1))
    recording.record(Observation(2, "appended", A, id=1))
    recording.record(Observation(1, "request", A, "tea", 1, "tea"))
    assert [*recording.take_frames(3 + EVENT_BURST_GAP_MS - 1)] == [], "more may follow"
    frames = [*recording.take_frames(3 + EVENT_BURST_GAP_MS)]
    assert kinds(frames) == ["request", "appended", "received", "stored", "acked"]
    assert [
        (message.sender, message.receiver) for frame in frames for message in frame.picture.messages
    ] == [(CLIENT, "A"), ("A", "B"), ("B", "A")]
    states = [[row.state for row in frame.picture.nodes[1].log] for frame in frames]
    assert states == [[], [], [0], [1], [1]]


def test_an_election_is_shown_vote_by_vote():
    recording = new_recording()
    for url in (A, C):
        recording.record(Observation(0, "crashed", url))
    recording.record(Observation(1000, "elected", B))
    recording.record(Observation(1001, "election-started", B))
    recording.record(Observation(1002, "vote-rejected", C, "b"))
    recording.record(Observation(1003, "started", C, "c"))
    frames = [*recording.take_frames(2000)]
    assert kinds(frames) == ["crashed", "started", "election-started", "vote", "elected"]
    assert [message.text for message in frames[3].picture.messages] == ["no"]
    assert (frames[3].picture.node("C").refuses, frames[3].picture.node("C").votes_for) == ("B", "")
    assert frames[-1].picture.nodes[1].role == "master"


def test_observations_in_different_bursts_keep_their_time_order():
    recording = new_recording()
    recording.record(Observation(0, "delayed", B, id=3))
    recording.record(Observation(EVENT_BURST_GAP_MS + 1, "crashed", C))
    assert kinds(recording.take_frames(1000)) == ["delayed", "crashed"]


def test_repeated_pre_vote_rejection_is_shown_once():
    recording = new_recording()
    for at in (0, 500):
        recording.record(Observation(at, "vote-rejected", A, "c"))
    frames = [*recording.take_frames(1000)]
    assert kinds(frames) == ["pre-vote", "vote"]
    assert frames[0].picture.nodes[2].role == "candidate"
    assert [
        (message.sender, message.receiver, message.text)
        for frame in frames
        for message in frame.picture.messages
    ] == [("C", "A", "vote?"), ("A", "C", "no")]


def test_observation_from_before_the_scene_is_ignored():
    recording = new_recording()
    first = recording.start_scene(100)
    recording.record(Observation(99, "started", A, "a"))
    assert [*recording.take_frames(1000)] == []
    assert recording.picture() == first


def test_entry_keeps_its_message_if_a_killed_node_did_not_log_it():
    recording = new_recording()
    recording.messages_by_id[7] = "plum"
    recording.record(Observation(1, "stored", B, id=7))
    [frame] = recording.take_frames(1 + EVENT_BURST_GAP_MS)
    assert [row.message for row in frame.picture.nodes[1].log] == ["plum"]


def test_conflicting_entries_show_the_epochs_in_which_they_were_appended():
    recording = new_recording()
    recording.nodes[A].epoch = 1
    recording.record(Observation(0, "appended", A, id=6))
    recording.record(Observation(1000, "elected", B, epoch=2))
    recording.record(Observation(1001, "appended", B, id=6))
    recording.record(Observation(1002, "received", C, B, 6))
    *_, last = recording.take_frames(2000)
    assert [node.log[0].epoch for node in last.picture.nodes] == [1, 2, 2]


def test_a_rejected_pre_vote_is_shown_before_an_election_that_follows_immediately():
    recording = new_recording()
    recording.record(Observation(0, "vote-rejected", A, "c"))
    recording.record(Observation(1, "election-started", A, epoch=2))
    recording.record(Observation(2, "vote", C, "a", epoch=2))
    assert kinds(recording.take_frames(1000)) == ["pre-vote", "vote", "election-started", "vote"]


def messages_after(recording, *observations):
    """Return the messages that the last frame shows on node A."""
    for observation in observations:
        recording.record(observation)
    *_, last = recording.take_frames(10_000)
    return [entry.message for entry in last.picture.node("A").log]


TEA_REQUEST = Observation(0, "request", A, "tea", 1, "append tea")


def appended(at_ms, entry_id):
    return Observation(at_ms, "appended", A, id=entry_id)


def test_later_entry_of_another_client_does_not_get_the_message_of_the_lesson():
    observations = (TEA_REQUEST, appended(1, 1), appended(1000, 2))
    assert messages_after(new_recording(), *observations) == ["tea", ""]


def test_message_of_a_rejected_append_is_not_given_to_the_next_entry():
    rejection = Observation(1, "rejected", A, id=1)
    assert messages_after(new_recording(), TEA_REQUEST, rejection, appended(1000, 1)) == [""]


def test_only_the_response_tells_concurrent_appends_apart():
    recording = new_recording()
    assert messages_after(recording, TEA_REQUEST, appended(1, 1), appended(2, 2)) == ["", ""]
    recording.messages_by_id[2] = "tea"
    assert messages_after(recording, Observation(1000, "response", A, id=1)) == ["", "tea"]


def test_message_of_a_deduplicated_retry_is_not_given_to_a_concurrent_entry():
    recording = new_recording()
    recording.acknowledged_requests.add(TEA_REQUEST.id)
    assert messages_after(recording, TEA_REQUEST, appended(1, 2)) == [""]


def test_uncommitted_entry_does_not_get_the_message_of_the_entry_that_replaces_it():
    recording = new_recording()
    recording.nodes[A].epoch = 1
    recording.messages_by_id[6] = "peach"
    recording.epochs[6] = 2
    assert messages_after(recording, appended(0, 6)) == [""]
