"""The fast test for a substring agrees with Python's."""

import runpy
import sys
from random import Random
from types import SimpleNamespace

import pytest

from replog.storage.reading import substring
from replog.storage.reading.substring import has_substring, index_of


def test_has_substring_agrees_with_in_for_zero_bytes_and_long_parts():
    random = Random(0)
    for _ in range(2000):
        letters = random.choice((b"ab", b"aaaaab\xff", b"ab\0"))
        data = bytes(random.choices(letters, k=random.randrange(200)))
        start = random.randrange(200)
        part = data[start : start + random.randrange(50)] + random.choice((b"", b"a", b"\0"))
        assert has_substring(data, part) == (part in data), (data, part)


def test_index_of_agrees_with_index_for_zero_bytes_and_any_start():
    random = Random(0)
    for _ in range(2000):
        letters = random.choice((b"ab", b"ab\xff\0"))
        data = bytes(random.choices(letters, k=random.randrange(100)))
        part = bytes(random.choices(b"ab", k=random.randrange(6)))
        start = random.randrange(-10, 110)
        if (expected := data.find(part, start)) != -1:
            assert index_of(data, part, start) == expected, (data, part, start)
        else:
            with pytest.raises(ValueError, match="not found"):
                index_of(data, part, start)


def test_searches_work_where_ctypes_can_map_no_executable_memory(monkeypatch):
    def find_spec(name, *_):
        if name == "ctypes":
            raise MemoryError

    monkeypatch.delitem(sys.modules, "ctypes")
    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec), *sys.meta_path])
    portable = runpy.run_path(substring.__file__)
    assert portable["_strstr"] is None
    assert portable["has_substring"](b"abc", b"bc")


def test_searches_work_in_a_python_without_ctypes(monkeypatch):
    monkeypatch.setitem(sys.modules, "ctypes", None)
    portable = runpy.run_path(substring.__file__)
    assert portable["has_substring"](b"abc", b"bc")
    assert not portable["has_substring"](b"abc", b"cb")
    assert portable["index_of"](b"abab", b"ab", 1) == 2
