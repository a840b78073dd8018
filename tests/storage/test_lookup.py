"""Looking up batch ends that share an id, as a rejoining node's probe requires."""

from replog.core.types import GENESIS, Head
from replog.storage import lookup
from tests.storage.logs import append, new_log


def test_many_empty_batches_are_looked_up_in_one_pass(monkeypatch):
    _, log = new_log()
    heads = [append(log, "entry"), *(append(log) for _ in range(200))]
    log.sync()
    foreign = Head(heads[-1].epoch, heads[-1].last_id, b"x" * 32)
    reads, read_stretch = [], lookup.read_stretch

    def counted(*arguments, **options):
        reads.append(arguments)
        return read_stretch(*arguments, **options)

    monkeypatch.setattr(lookup, "read_stretch", counted)
    assert log.contains_each((GENESIS, *heads, foreign)) == (*[True] * 202, False)
    assert 0 < len(reads) < 20
