"""Random JSON messages in every spelling, with the conditions that their fields meet."""

import json

from replog.storage.reading.json_search import FieldCondition

PIECES = (
    *("a", "b", "n", "u0041", "42", "0", "by", ".", ":", ",", " ", "[", "}", '"', "\\", "/"),
    *("\n", "\f", "\x01", "ü", "Ж", "😀", "\u2028", "\xa0"),
)
LITERALS = ("4.20", "4.2", "1E+5", "1e5", "100000", "-0", "0.0", "true", "false", "null")


def random_text(random):
    return "".join(random.choices(PIECES, k=random.randrange(4)))


def random_message(random, fields):
    """Return a message, which is usually JSON. Add a condition to `fields` for each value."""
    document, text = _value(random, [], fields), random_text(random)
    return random.choice([*[document] * 8, text, f"[{text}", document[:-1], '["\\ud83d",42]'])


def _string(random, value):
    def character(one):
        digits = one.encode("utf-16-be").hex()
        digits = random.choice([digits, digits.upper()])
        escaped = "".join(f"\\u{digits[at : at + 4]}" for at in range(0, len(digits), 4))
        plain = json.dumps(one, ensure_ascii=random.random() < 0.5)[1:-1]
        return random.choice([plain, plain, escaped, plain.replace("/", "\\/")])

    return f'"{"".join(map(character, value))}"'


def _value(random, path, fields):
    def space():
        return random.choice(["", "", " ", "\n\t", "\r\n"])

    kinds = ["object", "array"] * (len(path) < 3) + ["literal", "string", "string"] * bool(path)
    kind = random.choice(kinds)
    if kind == "object":
        keys = [random_text(random) for _ in range(random.randrange(4))]
        members = (
            f"{space()}{_string(random, key)}{space()}:{_value(random, [*path, key], fields)}"
            for key in keys + keys[: random.randrange(2)]  # A key may occur twice.
        )
        body = f"{{{','.join(members)}}}"
    elif kind == "array":  # A path may name an element's index, or leave it out.
        steps = [random.choice([str(index), None]) for index in range(random.randrange(4))]
        body = f"[{','.join(_value(random, [*path, step], fields) for step in steps)}]"
    else:
        literal = random.choice([str(random.randrange(-99, 99)), random.choice(LITERALS)])
        value = literal if kind == "literal" else random_text(random)
        body = literal if kind == "literal" else _string(random, value)
        fields.append(FieldCondition(".".join(key for key in path if key is not None), value))
    return space() + body + space()
