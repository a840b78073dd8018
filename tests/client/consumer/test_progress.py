"""What a consumer commits when its workers, its operator and the master act in between."""

from replog.client.consumer.progress import ConsumerProgress
from replog.client.results import LeasedConsumer


def lease(handled_id, **fields):
    return LeasedConsumer(name="mailer", handled_id=handled_id, lag=0, **fields)


def test_entry_that_fails_during_a_commit_is_in_the_next_commit():
    progress = ConsumerProgress(lease(0))
    progress.mark_started(1)
    commit = progress.snapshot()
    progress.mark_failed(1, "bad")
    progress.apply_commit_response(commit, lease(0))
    assert progress.snapshot().changes == {1: "bad"}
    assert progress.count_uncommitted(1) == 1


def test_retry_that_succeeds_while_its_failure_is_committed_is_in_the_next_commit():
    progress = ConsumerProgress(lease(0))
    progress.mark_started(1)
    progress.mark_failed(1, "bad")
    commit = progress.snapshot()
    progress.mark_succeeded(1)
    progress.apply_commit_response(commit, lease(1, failed={1: "bad"}))
    assert progress.snapshot().failed == {}


def test_requested_retry_runs_once_although_responses_repeat_the_request():
    requested = lease(1, failed={1: "bad"}, retry=(1,))
    progress = ConsumerProgress(requested)
    commit = progress.snapshot()
    progress.apply_commit_response(commit, requested)
    progress.end_retry(1, "bad")
    progress.apply_commit_response(commit, requested)
    assert list(progress.due_retries) == [1]


def test_failed_entry_after_the_offset_is_not_retried_because_it_is_read_again():
    progress = ConsumerProgress(lease(1, failed={1: "bad", 2: "bad"}, retry=(1, 2)))
    assert list(progress.due_retries) == [1]


def test_entry_that_is_dismissed_during_its_retry_stays_dismissed():
    progress = ConsumerProgress(lease(1, failed={1: "bad"}, retry=(1,)))
    progress.apply_commit_response(progress.snapshot(), lease(1))
    progress.end_retry(1, "worse")
    assert progress.snapshot().failed == {}


def test_late_scan_does_not_move_the_offset_back():
    progress = ConsumerProgress(lease(5))
    progress.skip_to(3)
    assert progress.snapshot().offset == 5


def test_external_offset_is_the_last_processed_entry_and_not_the_last_scanned_one():
    progress = ConsumerProgress(lease(1, external_id=1))
    progress.mark_started(2)
    progress.mark_succeeded(2)
    progress.skip_to(5)
    assert progress.snapshot().external_id == 2
