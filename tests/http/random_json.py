"""Random JSON whose strings are full of the characters that give JSON its structure."""


def random_value(rng, depth=0):
    text = "".join(rng.choices('a"\\[]{}, \né', k=rng.randrange(5)))
    kind = rng.randrange(4 if depth < 3 else 2)
    children = [random_value(rng, depth + 1) for _ in range(rng.randrange(3) if kind > 1 else 0)]
    return [text, rng.choice([None, True, -1.5]), children, {text: children}][kind]


def corrupt(rng, text):
    """Insert, replace or delete one character of `text`."""
    offset, other = rng.randrange(len(text)), rng.choice([b"", *b', " \\ [ ] { } : 0'.split()])
    return text[:offset] + other + text[offset + rng.randrange(2) :]
