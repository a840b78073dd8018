from replog.storage.reading.cache import SizedCache


def test_cache_evicts_the_least_recently_used_values_beyond_its_size():
    cache = SizedCache(10, len)
    cache.put("a", "aaaa")
    cache.put("b", "bbbb")
    cache.get("a")
    cache.put("c", "cccc")
    cache.put("too large", "x" * 11)
    assert [cache.get(key) for key in ("a", "b", "c", "too large")] == ["aaaa", None, "cccc", None]


def test_replaced_value_frees_its_size():
    cache = SizedCache(10, len)
    cache.put("a", "aaaa")
    cache.put("b", "bbbb")
    cache.put("b", "bbbbbb")
    assert [cache.get("a"), cache.get("b")] == ["aaaa", "bbbbbb"]
