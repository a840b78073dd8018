"""The benchmarks send the events that the manual describes."""

import json
from itertools import islice
from statistics import mean

from benchmarks.events import dumped_events, event_request, events
from benchmarks.sizing import application_requests


def body_of(request):
    return json.loads(request.partition(b"\r\n\r\n")[2])


def test_events_are_distinct_json_of_about_one_kilobyte():
    sample = list(islice(events(), 2500))
    assert len({json.loads(event)["request"] for event in sample}) == len(sample)
    assert 950 < mean(map(len, sample)) < 1100
    assert [body_of(event_request(event))["message"].encode() for event in sample] == sample


def test_dumped_events_are_distinct_and_escape_their_non_ascii_text():
    sample = list(islice(dumped_events(), 20))
    assert len(set(sample)) == len(sample)
    assert all(
        event.isascii() and not json.loads(event)["user"]["name"].isascii() for event in sample
    )


def test_sizing_sends_a_topic_and_a_new_key_with_every_event():
    bodies = [body_of(request) for request in islice(application_requests("secret"), 12)]
    assert len({body["key"] for body in bodies}) == 12
    assert [body["topic"].partition("-")[0] for body in bodies] == ["user", "order"] * 6
