"""Random JSON messages with everything that makes the values at a path hard to find."""

SCALARS = [
    *("1", "1.0", "1e0", '"1"', '"1.0"', '"1e0"', "0", "-0", "-0.0", "100", "1e2", "99.5", '"1e2"'),
    *("1e9999", "1e-9999", "1e99999999999999999999", "9" * 5000, "9007199254740993", '"+1.50"'),
    *("true", '"true"', '"True"', "false", "null", '"null"', "NaN", '"NaN"', "-Infinity", '"{}"'),
    *('""', '"x"', r'"\u0078"', '"xy"', '"é"', r'"\u00e9"', r'"\ud83d"', '"12,400.00"'),
    *('"2026-03-28"', '"2026-03-29"', '"2026-03"', '"2026-03-29 00:30"', '"2026-03-28 23:30 CET"'),
    *('"2026-03-28T23:00:00Z"', '"2026-03-28T22:59:59.999Z"', '"2026-03-28T23:00:00.001Z"'),
    *('"2026-03-29T12:00:00+08:00"', '"2026-03-29T12:00Z.log"', '"2025-01-01T00:00:00Z"'),
    *("1774738800", "1774738799999", '"1774738801"', "1874738800.5", '"2027-01-01"', "20260329"),
]
KEYS = [
    *('"a"', '"a"', '"a"', '"b"', '"b"', '"a.b"', r'"\u0061"', '"b.a"', '"0"', r'"q\""'),
    *('"@original"', r'"\u0040original"', '"@original.a"', '"@timestamp"'),
]
MALFORMED = [
    *("text", "7", "null", '{"a":1', '{"a":1} x', '{"a":1,}', '\ufeff{"a":1}'),
    *(f'{{"a":1,"c":{rest}}}' for rest in (r'"\x"', "01", '"\t"', "[1,]", "tru", r'"\u12"', "1.")),
]
_NESTED = "[" * 5000 + "1" + "]" * 5000
DEEP = [f'{{"a":{_NESTED}}}', f'{{"c":{_NESTED},"a":1}}']


def random_json(random, depth=0):
    kind = random.random() + 0.2 * depth
    if kind > 1 or (depth and random.random() < 0.5):
        return random.choice(SCALARS)
    children = [random_json(random, depth + 1) for _ in range(random.randrange(4))]
    if kind > 0.8:
        return f"[{','.join(children)}]"
    return "{" + ",".join(f"{random.choice(KEYS)}: {child}" for child in children) + "}"


def odd_messages(random, count):
    return [*(random_json(random) for _ in range(count)), *MALFORMED, *DEEP]
