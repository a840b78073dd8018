"""A thread-safe least-recently-used cache that is bounded by the size of its values."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from threading import Lock


class SizedCache[Key, Value]:
    """Keeps the most recently used values whose sizes add up to at most `bytes_max`."""

    def __init__(self, bytes_max: int, size_of: Callable[[Value], int]) -> None:
        self._bytes_max = bytes_max
        self._size_of = size_of
        self._lock = Lock()
        self._values: OrderedDict[Key, tuple[Value, int]] = OrderedDict()
        self._bytes = 0

    def get(self, key: Key) -> Value | None:
        with self._lock:
            if key not in self._values:
                return None
            self._values.move_to_end(key)
            return self._values[key][0]

    def put(self, key: Key, value: Value) -> None:
        """Store `value` in the place of any other. Values must not grow afterwards."""
        size = self._size_of(value)
        with self._lock:
            if size > self._bytes_max:
                return
            if key in self._values:
                _, replaced_size = self._values.pop(key)
                self._bytes -= replaced_size
            self._values[key] = value, size
            self._bytes += size
            while self._bytes > self._bytes_max:
                _, (_, evicted_size) = self._values.popitem(last=False)
                self._bytes -= evicted_size

    def clear(self) -> None:
        with self._lock:
            self._values.clear()
            self._bytes = 0
