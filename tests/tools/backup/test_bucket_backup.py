"""A backup in a bucket is cheap to extend, and is valid whichever of its requests fail."""

import threading
from itertools import count
from unittest.mock import Mock

import pytest

from replog.core.errors import ArchivedObjectError, BucketError
from replog.storage.files import DataFiles, FileRange
from replog.storage.recovery.survey import list_segments, survey_log
from replog.tools.backup.backup import Backup, CannotResumeError, DivergedHistoryError
from replog.tools.backup.bucket_backup import TRANSFERS_MAX, BucketStore, BucketView
from replog.tools.backup.offsets import REQUIRES_OFFSETS_LINE
from replog.tools.backup.source_check import verify_directory
from tests.storage.logs import LOG_ID, append, extend_backup, files_of, new_log
from tests.support.memory_bucket import URL, MemoryBucket
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture
def bucket():
    return MemoryBucket()


def log_of(batches, **options):
    disk, log = new_log(**options)
    for number in range(batches):
        append(log, f"entry {number}")
    return disk, log


def back_up(bucket, log, committed=None):
    return extend_backup(Backup(BucketStore(bucket)), log, committed)


def verified(bucket):
    result = verify_directory(URL, BucketView(bucket))
    assert result.damage == ()
    return result


def segments(bucket):
    disk = DataFiles(BucketView(bucket), URL)
    return [disk.read(FileRange(file.name, 0, file.size)) for file in list_segments(disk)]


def test_running_backup_reads_no_segment_and_leaves_no_parts_of_sealed_segments(bucket):
    disk, log = log_of(1)
    backup = back_up(bucket, log)
    for _ in range(20):
        append(log, "more")
        bucket.requests.clear()
        extend_backup(backup, log)
        assert [key[:5] for verb, key in bucket.requests if verb == "get"] in ([], ["tail/"])
        assert segments(bucket) == [data for _, data in sorted(files_of(disk).items())]
    wait_until(lambda: len({key[:25] for key in bucket.keys("tail/")}) <= 1, "parts are deleted")


@pytest.mark.slow
def test_open_segment_is_read_from_few_parts_and_uploaded_few_times(bucket):
    disk, log = log_of(1, segment_bytes_max=10**6)
    backup = back_up(bucket, log)
    for _ in range(300):
        append(log, "more")
        extend_backup(backup, log)
    [data] = files_of(disk).values()
    bucket.requests.clear()

    assert segments(bucket) == [data]
    assert len([key for _, key in bucket.requests if key.endswith(".part")]) <= 10
    assert sum(len(bucket.objects[key]) for key in bucket.keys("tail/")) < 10 * len(data)


def test_verification_keeps_no_index_of_the_batches(bucket, monkeypatch):
    surveys = []

    def record_survey(*arguments, **options):
        surveys.append(survey_log(*arguments, **options))
        return surveys[-1]

    monkeypatch.setattr("replog.tools.backup.verification.survey_log", record_survey)
    _, log = log_of(25)
    back_up(bucket, log)

    assert verified(bucket).head == log.head
    assert {segment.index for segment in surveys[0].segments} == {None}


def test_backup_is_valid_and_resumes_after_any_failed_upload():
    _, log = log_of(25)
    for number in count(1):
        bucket = MemoryBucket()
        back_up(bucket, log, 2)
        bucket.refuse_request(number, verb="put")
        try:
            back_up(bucket, log)
        except BucketError:
            assert verified(bucket).head.last_id >= 2
        else:
            break
        assert back_up(bucket, log).head == verified(bucket).head == log.head
    assert number > TRANSFERS_MAX


def test_gap_is_the_end_of_a_backup_after_its_mark_and_damage_before_it(bucket):
    _, log = log_of(25)
    back_up(bucket, log, 2)
    old_marks = bucket.objects["marks"]
    back_up(bucket, log)
    lost = bucket.keys("segments/")[2]
    del bucket.objects[lost]
    assert verify_directory(URL, BucketView(bucket)).damage

    bucket.objects["marks"] = old_marks
    assert f"{verified(bucket).head.last_id + 1:020}" in lost


def test_older_marks_of_an_overlapping_backup_hide_no_entries(bucket):
    _, log = log_of(25)
    slow = back_up(bucket, log, 1)
    back_up(bucket, log)
    extend_backup(slow, log, 2)
    assert verified(bucket).head == log.head


@pytest.mark.parametrize("lost", ["segments/", "tail/"])
def test_next_run_replaces_a_lost_object(bucket, lost):
    _, log = log_of(26)
    back_up(bucket, log)
    del bucket.objects[bucket.keys(lost)[-1]]
    back_up(bucket, log)
    assert verified(bucket).head == log.head


def test_next_run_replaces_a_corrupt_part(bucket):
    _, log = log_of(0, segment_bytes_max=10**6)
    for _ in range(7):
        append(log, "text")
        back_up(bucket, log)
    for key in bucket.keys("tail/")[-2:]:
        bucket.objects[key] = bucket.objects[key][:-10] + bytes(10)
    back_up(bucket, log)
    assert verified(bucket).head == log.head


def test_uploaded_copy_of_a_directory_can_be_continued(bucket):
    disk, log = log_of(7, segment_bytes_max=10**6)
    bucket.objects = {f"segments/{path[-27:]}": data for path, data in files_of(disk).items()}
    append(log, "new")
    back_up(bucket, log)
    assert verified(bucket).head == log.head


def test_refused_deletion_is_a_warning(bucket):
    (_, log), warnings = log_of(25), []
    bucket.refuses = lambda verb, key: verb == "delete"
    for committed in range(1, 26):
        extend_backup(Backup(BucketStore(bucket, warnings.append)), log, committed)
    assert verified(bucket).head == log.head
    assert "cannot delete" in wait_until(lambda: warnings, "the refusal is reported")[0]


@pytest.mark.parametrize("lost", ["", "segments/", "tail/"], ids=["all", "segments", "tail"])
def test_running_backup_replaces_lost_objects(bucket, lost):
    _, log = log_of(1, segment_bytes_max=2000)
    backup = back_up(bucket, log)
    for _ in range(20):
        for key in bucket.keys(lost):
            bucket.objects.pop(key, None)
        append(log, "more")
        extend_backup(backup, log)
        assert (verified(bucket).first_id, verified(bucket).head) == (1, log.head)


@pytest.mark.parametrize("segment_bytes", [1, 2000], ids=["sealed", "open"])
def test_archived_backup_is_continued_only_by_its_own_log(bucket, segment_bytes):
    (_, log), (_, other) = (log_of(size, segment_bytes_max=segment_bytes) for size in (25, 24))
    back_up(bucket, log)
    bucket.archived = bucket.objects.keys() - {"marks"}
    older, before = set(bucket.keys("segments/")[:-1]), dict(bucket.objects)
    for each in (log, other, other):
        append(each, "new text")

    with pytest.raises(DivergedHistoryError):
        back_up(bucket, other)
    assert bucket.objects == before
    assert back_up(bucket, log).head == log.head
    assert bucket.archived >= older
    bucket.archived.clear()
    assert verified(bucket).head == log.head


@pytest.mark.parametrize("committed", [None, 190], ids=["same-node", "lagging-node"])
def test_restart_reads_few_objects_of_a_long_backup(bucket, committed):
    _, log = log_of(200)
    back_up(bucket, log)
    bucket.requests.clear()
    back_up(bucket, log, committed)
    assert len(bucket.keys("segments/")) > 40
    assert len({key for verb, key in bucket.requests if verb == "get"}) < 15
    assert "put" not in dict(bucket.requests)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("batches", [26, 27, 40])
def test_diverged_log_is_refused_and_changes_nothing(bucket, batches, is_restarted):
    backup = back_up(bucket, log_of(26)[1])
    _, other = new_log()
    for number in range(batches):
        append(other, f"other {number}")
    before = dict(bucket.objects)
    with pytest.raises(DivergedHistoryError):
        extend_backup(Backup(BucketStore(bucket)) if is_restarted else backup, other)
    assert bucket.objects == before


def test_view_is_consistent_if_the_open_segment_is_sealed_while_it_is_created(bucket):
    _, log = log_of(25)
    backup = back_up(bucket, log, 1)

    def seal_before_the_download(verb, key):
        if verb == "get" and key.endswith(".part"):
            bucket.refuses = lambda verb, key: False
            extend_backup(backup, log)
            wait_until(lambda: key not in bucket.objects, "the part is deleted")

    bucket.refuses = seal_before_the_download
    assert verified(bucket).log_id == LOG_ID


@pytest.mark.parametrize("verb", ["put", "get"])
def test_several_transfers_are_in_flight(bucket, verb):
    _, log = log_of(25)
    back_up(bucket, log)
    together = bucket.keys("segments/")[1 : 1 + TRANSFERS_MAX]
    barrier = threading.Barrier(TRANSFERS_MAX, timeout=DEADLINE_S)

    def wait_for_the_others(requested, key):
        if requested == verb and key in together:
            together.remove(key)
            barrier.wait()

    bucket = MemoryBucket() if verb == "put" else bucket
    bucket.refuses = wait_for_the_others
    if verb == "put":
        back_up(bucket, log)
    assert (verified(bucket).head, together) == (log.head, [])


def test_marks_do_not_cover_a_sealed_segment_whose_upload_failed(bucket):
    bucket.refuses = lambda verb, key: verb == "put" and key.startswith("segments/")
    with pytest.raises(BucketError):
        back_up(bucket, log_of(25)[1])
    assert "marks" not in bucket.objects


@pytest.fixture
def deletes_at_once(monkeypatch):
    executor = Mock(submit=lambda delete, sealed_id: delete(sealed_id))
    monkeypatch.setattr("replog.tools.backup.bucket_backup.ThreadPoolExecutor", lambda _: executor)


@pytest.mark.usefixtures("deletes_at_once")
@pytest.mark.parametrize("entries_after_the_seal", [0, 1])
def test_parts_stay_readable_if_the_upload_of_their_segment_fails(bucket, entries_after_the_seal):
    _, log = log_of(25)
    back_up(bucket, log, 2)
    bucket.refuses = lambda verb, key: verb == "put" and key.startswith("segments/")
    with pytest.raises(BucketError):
        back_up(bucket, log, log.segment_set.segments[0].stop.head.last_id + entries_after_the_seal)
    assert verified(bucket).head.last_id == 2


@pytest.mark.usefixtures("deletes_at_once")
def test_view_is_consistent_whichever_of_its_requests_a_backup_precedes():
    _, log = log_of(10)
    for number in range(1, 6):
        bucket = MemoryBucket()
        backup = back_up(bucket, log, 2)
        bucket.requests.clear()

        def extend(*_, bucket=bucket, backup=backup, number=number):
            if len(bucket.requests) == number:
                extend_backup(backup, log)

        bucket.refuses = extend
        assert verified(bucket).head.last_id > 2
        assert backup.head == log.head


def test_gap_directly_after_the_marked_segment_is_an_unfinished_upload(bucket):
    _, log = log_of(25)
    back_up(bucket, log, 2)
    old_marks = bucket.objects["marks"]
    back_up(bucket, log)
    bucket.objects["marks"] = old_marks
    del bucket.objects[bucket.keys("segments/")[1]]
    assert verified(bucket).head == log.segment_set.segments[0].stop.head


def test_truncated_object_fails_a_running_read_and_is_replaced_by_the_next_run(bucket):
    _, log = log_of(10)
    back_up(bucket, log)
    view = BucketView(bucket)
    key = bucket.keys("segments/")[0]
    bucket.objects[key] = bucket.objects[key][:-1]
    with pytest.raises(BucketError):
        next(view.read_files([f"{URL}/{key}"]))
    back_up(bucket, log)
    assert verified(bucket).head == log.head


def test_diverged_log_does_not_fill_a_gap_in_the_backup(bucket):
    back_up(bucket, log_of(10)[1])
    del bucket.objects[bucket.keys("segments/")[0]]
    _, other = new_log()
    for number in range(10):
        append(other, f"other {number}")
    store = BucketStore(bucket)
    before = dict(bucket.objects)
    with pytest.raises(DivergedHistoryError):
        extend_backup(Backup(store), other)
    store.flush()
    assert bucket.objects == before


def test_lagging_node_does_not_hide_that_the_end_of_the_backup_is_lost(bucket):
    _, log = log_of(3, segment_bytes_max=10**6)
    back_up(bucket, log, 1)
    back_up(bucket, log)
    del bucket.objects[bucket.keys("tail/")[-1]]
    before = dict(bucket.objects)
    with pytest.raises(CannotResumeError):
        back_up(bucket, log, 2)
    assert bucket.objects == before


def test_archived_backup_without_marks_is_not_taken_for_an_empty_one(bucket):
    back_up(bucket, log_of(2, segment_bytes_max=1)[1])
    del bucket.objects["marks"]
    bucket.archived = set(bucket.objects)
    with pytest.raises(ArchivedObjectError):
        Backup(BucketStore(bucket))


def test_reader_does_not_take_an_archived_part_for_a_missing_one(bucket):
    back_up(bucket, log_of(1)[1])
    bucket.archived = set(bucket.keys("tail/"))
    with pytest.raises(ArchivedObjectError):
        BucketView(bucket)


def test_running_backup_replaces_an_expired_first_part(bucket):
    _, log = log_of(12, segment_bytes_max=10**6)
    for is_restarted in (False, True):
        for committed in range(6, 11):
            bucket.objects.clear()
            backup = extend_backup(back_up(bucket, log, committed), log, committed + 1)
            if is_restarted:
                backup = Backup(BucketStore(bucket))
            del bucket.objects[bucket.keys("tail/")[0]]
            extend_backup(backup, log, committed + 2)
            assert verified(bucket).head.last_id == committed + 2


def test_parts_of_a_segment_do_not_hide_its_sealed_object(bucket):
    _, log = log_of(10)
    back_up(bucket, log, 1)
    bucket.refuses = lambda verb, key: verb == "delete"
    end = log.segment_set.segments[0].stop.head
    back_up(bucket, log, end.last_id)
    assert verified(bucket).head == end


def test_resumed_backup_replaces_a_segment_that_is_lost_after_its_first_round(bucket):
    _, log = log_of(12)
    back_up(bucket, log, 10)
    backup = back_up(bucket, log, 11)
    del bucket.objects[bucket.keys("segments/")[0]]
    extend_backup(backup, log)
    assert verified(bucket).first_id == 1


def test_marks_of_an_earlier_release_are_upgraded_without_a_new_entry(bucket):
    _, log = log_of(1)
    back_up(bucket, log)
    marks = bucket.objects["marks"]
    bucket.objects["marks"] = marks.removesuffix(REQUIRES_OFFSETS_LINE)
    back_up(bucket, log)
    assert bucket.objects["marks"] == marks
