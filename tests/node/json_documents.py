"""Random JSON messages in every spelling."""

import json

PIECES = (
    *("a", "b", "n", "u0041", "42", "0", "by", ".", ":", ",", " ", "[", "}", '"', "\\", "/"),
    *("\n", "\f", "\x01", "ü", "Ж", "😀", "\u2028", "\xa0"),
)
LITERALS = ("4.20", "4.2", "1E+5", "1e5", "100000", "-0", "0.0", "true", "false", "null")


def random_text(random):
    return "".join(random.choices(PIECES, k=random.randrange(4)))


def random_message(random):
    """Return a message, which is usually JSON."""
    document, text = _value(random, 0), random_text(random)
    return random.choice([*[document] * 8, text, f"[{text}", document[:-1], '["\\ud83d",42]'])


def _string(random, value):
    def character(one):
        digits = one.encode("utf-16-be").hex()
        digits = random.choice([digits, digits.upper()])
        escaped = "".join(f"\\u{digits[at : at + 4]}" for at in range(0, len(digits), 4))
        plain = json.dumps(one, ensure_ascii=random.random() < 0.5)[1:-1]
        return random.choice([plain, plain, escaped, plain.replace("/", "\\/")])

    return f'"{"".join(map(character, value))}"'


def _value(random, depth):
    def space():
        return random.choice(["", "", " ", "\n\t", "\r\n"])

    kinds = ["object", "array"] * (depth < 3) + ["literal", "string", "string"] * bool(depth)
    kind = random.choice(kinds)
    if kind == "object":
        keys = [random_text(random) for _ in range(random.randrange(4))]
        members = (
            f"{space()}{_string(random, key)}{space()}:{_value(random, depth + 1)}"
            for key in keys + keys[: random.randrange(2)]  # A key may occur twice.
        )
        body = f"{{{','.join(members)}}}"
    elif kind == "array":
        body = f"[{','.join(_value(random, depth + 1) for _ in range(random.randrange(4)))}]"
    elif kind == "literal":
        body = random.choice([str(random.randrange(-99, 99)), random.choice(LITERALS)])
    else:
        body = _string(random, random_text(random))
    return space() + body + space()
