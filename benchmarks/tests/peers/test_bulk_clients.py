"""Valkey's client sends each batch once. `redis` is mocked, because only the benchmark has it."""

import sys
from unittest.mock import MagicMock

from benchmarks.peers.bulk_clients import METHODS


def test_valkey_client_has_no_retries_and_pipelines_nothing_after_wait(monkeypatch):
    """Valkey can leave a command after WAIT unanswered, and a retry stores the batch again."""
    redis, method = MagicMock(), METHODS["valkey-pipeline"]
    for name in ("hiredis", "redis", "redis.backoff", "redis.retry"):
        monkeypatch.setitem(sys.modules, name, redis)
    redis.Retry = lambda backoff, retries: retries
    with method.connect(0) as client:
        pipeline = client.pipeline.return_value
        pipeline.execute.return_value = ["1-0", "1-1", 1]
        client.waitaof.return_value = [1, 1]
        assert method.run(client, ["a", "b"]) == 2
    assert redis.Redis.call_args.kwargs["retry"] == 0
    assert [name for name, *_ in pipeline.method_calls] == ["xadd", "xadd", "wait", "execute"]
