"""A stand-in for a backup's `Bucket` that records its requests, and can fail them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

from replog.core.errors import ArchivedObjectError, BucketError

URL = "s3://logs/orders"


class MemoryBucket:
    """Keeps objects in a dict.

    Attributes:
        archived: The keys that are listed, but cannot be read.
        requests: The verb and the key of each request.
        refuses: Is called with the same two values before a request, and returns True to fail it.
    """

    def __init__(self, url: str = URL) -> None:
        self.url = url
        self.objects: dict[str, bytes] = {}
        self.archived: set[str] = set()
        self.requests: list[tuple[str, str]] = []
        self.refuses: Callable[[str, str], bool | None] = lambda verb, key: False

    def refuse_request(self, number: int, *, verb: str | None = None) -> None:
        """Fail one request: the `number`th from now, of those that have this verb if given."""
        numbers = count(1)
        self.refuses = lambda used, _: verb in {None, used} and next(numbers) == number

    def _request(self, verb: str, key: str) -> None:
        self.requests.append((verb, key))
        if self.refuses(verb, key):
            raise BucketError(f"cannot {verb} {self.url}/{key}: SlowDown")

    def put(self, key: str, data: bytes) -> None:
        self._request("put", key)
        self.objects[key] = data
        self.archived.discard(key)

    def get(self, key: str, part: range | None = None) -> bytes | None:
        self._request("get", key)
        if key in self.archived:
            raise ArchivedObjectError(f"cannot read {self.url}/{key}: InvalidObjectState")
        data = self.objects.get(key)
        return data if data is None or part is None else data[part.start : part.stop]

    def delete(self, key: str) -> None:
        self._request("delete", key)
        self.objects.pop(key, None)

    def sizes(self, prefix: str, after: str = "") -> Iterator[tuple[str, int]]:
        self._request("list", prefix)
        objects = sorted(self.objects.copy().items())
        return ((key, len(data)) for key, data in objects if key.startswith(prefix) and key > after)

    def keys(self, prefix: str) -> list[str]:
        return sorted(key for key in self.objects.copy() if key.startswith(prefix))
