"""A strict validator for JSON values against the schemas in the OpenAPI document.

It supports only the JSON Schema keywords that the document uses, and fails on any other.
"""

import re

_SILENT = {"description", "example", "default", "title", "contentMediaType", "contentSchema"}

_TYPES = {
    "object": dict, "array": list, "string": str, "integer": int, "number": int | float,
    "boolean": bool, "null": type(None),
}  # fmt: skip


def _is_of(value, kind):
    if isinstance(kind, list):
        return any(_is_of(value, one) for one in kind)
    return kind == "boolean" if isinstance(value, bool) else isinstance(value, _TYPES[kind])


_BOUNDS = {
    "minimum": (int | float, lambda value, least: value >= least),
    "maximum": (int | float, lambda value, most: value <= most),
    "minItems": (list, lambda value, least: len(value) >= least),
    "maxItems": (list, lambda value, most: len(value) <= most),
    "minLength": (str, lambda value, least: len(value) >= least),
    "maxLength": (str, lambda value, most: len(value) <= most),
    "pattern": (str, lambda value, pattern: re.search(pattern, value) is not None),
    "enum": (object, lambda value, known: value in known),
    "const": (object, lambda value, only: value == only),
    "type": (object, _is_of),
}
"""For each keyword, the type that it constrains and the check to apply."""


def faults(value, schema, schemas, where="$"):
    """Return the ways in which `value` violates the schema.

    An undocumented field is a violation.
    """
    found, described = _judge(value, schema, schemas, where)
    if isinstance(value, dict):
        found += [f"{where}.{name} is not described" for name in value.keys() - described]
    return found


def _judge(value, schema, schemas, where):
    """Return the violations in `value`, and the fields that any part of `schema` describes."""
    found, described = [], set()

    def add(part):
        more, names = _judge(value, part, schemas, where)
        found.extend(more)
        described.update(names)

    members = value if isinstance(value, dict) else {}
    for word, says in schema.items():
        match word:
            case "$ref":
                add(schemas[says.removeprefix("#/components/schemas/")])
            case "oneOf" | "anyOf":
                wrong = [faults(value, part, schemas, where) for part in says]
                if wrong.count([]) != 1 if word == "oneOf" else [] not in wrong:
                    found.append(f"{where} is not one of {word}: {wrong}")
                for part, its in zip(says, wrong, strict=True):
                    if not its:
                        add(part)
            case "not":
                if not _judge(value, says, schemas, where)[0]:
                    found.append(f"{where} is what it must not be")
            case "properties":
                described |= says.keys()
                for name in says.keys() & members.keys():
                    found += faults(members[name], says[name], schemas, f"{where}.{name}")
            case "additionalProperties" if says is not False:
                described |= members.keys()
                for name, member in () if says is True else members.items():
                    found += faults(member, says, schemas, f"{where}.{name}")
            case "items":
                for place, item in enumerate(value if isinstance(value, list) else []):
                    found += faults(item, says, schemas, f"{where}[{place}]")
            case "required":
                if isinstance(value, dict):
                    found += [f"{where}.{name} is missing" for name in says if name not in value]
            case _ if word not in _SILENT and word != "additionalProperties":
                assert word in _BOUNDS, f"the check does not know {word}: {says!r}"
                kind, is_within = _BOUNDS[word]
                if isinstance(value, kind) and not is_within(value, says):
                    found.append(f"{where} is {value!r}, and {word} is {says!r}")
    return found, described
