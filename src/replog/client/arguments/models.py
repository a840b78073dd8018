"""Keeps a message from losing the fields of a database row, or revealing those that Pydantic hides.

PURE. The client depends on neither Pydantic nor SQLAlchemy, so it recognizes their classes by
their attributes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from operator import methodcaller
from typing import Any, TypeAlias

import msgspec

_Instance: TypeAlias = Any  # type: ignore[explicit-any]
"""An object or a class of one of those libraries, whose types cannot be imported."""

_Schema: TypeAlias = Mapping[str, Any]  # type: ignore[explicit-any]
"""A core schema, which says how Pydantic validates and serializes a type."""

_SCALAR_TYPES = frozenset({str, int, float, bool, type(None)})


@dataclasses.dataclass(frozen=True, slots=True)
class _Declarations:
    """What a Pydantic dataclass excludes, masks or serializes with a function of its own."""

    field_names: frozenset[str] = frozenset()
    has_model_serializer: bool = False


def dump_dataclass(value: _Instance) -> object:
    """Return the fields of a dataclass, without those that Pydantic excludes.

    Pydantic serializes only the fields that declare something. It would write the times of the
    other fields differently, and drop the attributes that a subclass of a field's type adds.
    """
    kind: _Instance = type(value)
    declarations = _find_declarations(kind)
    if declarations.has_model_serializer:
        refuse_expired_rows(value)
        return kind.__pydantic_serializer__.to_python(value, mode="json", by_alias=False)
    fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if declared := declarations.field_names:
        dumped = kind.__pydantic_serializer__.to_python(
            value, mode="json", by_alias=False, include=set(declared)
        )
        for name in declared.difference(dumped):
            fields.pop(name, None)
        refuse_expired_rows([fields.get(name) for name in dumped])
        fields.update(dumped)
    return fields


def refuse_expired_rows(value: object) -> None:
    """Raise `ValueError` if a value that Pydantic dumps is or contains an expired SQLModel row.

    Pydantic dumps such a row as `{}`. Reloading the row here would flush the caller's session, and
    could read another writer's change.
    """
    for row in _find_nested(value, _is_mapped):
        if not _is_pydantic_model(type(row)):
            continue  # Other rows are read by their attributes, so they lose nothing.
        # This is `sqlalchemy.inspect(row)` without an import ("ORM Internals" in the manual).
        get_state = row.__mapper__.class_manager.state_getter()
        if get_state(row).expired:
            raise ValueError(
                f"this {type(row).__name__} would be stored without its fields, because a commit "
                "or a rollback has expired it: call session.refresh(row) first, or create the "
                "session with expire_on_commit=False"
            )


def refuse_hidden_fields(value: object) -> None:
    """Raise `TypeError` if msgspec would encode a dataclass in `value` against its declarations."""
    for part in _find_nested(value, _is_dumped_by_pydantic):
        if dataclasses.is_dataclass(part):  # msgspec leaves a model to us, but not a dataclass.
            name = type(part).__name__
            raise TypeError(
                f"inside this {type(value).__name__}, {name} would be stored without its "
                f"exclusions and serializers: put the {name} in a dict or a dataclass"
            )


@lru_cache
def _is_mapped(kind: _Instance) -> bool:
    return hasattr(kind, "__mapper__")


@lru_cache
def _is_dumped_by_pydantic(kind: _Instance) -> bool:
    return _is_pydantic_model(kind) or _find_declarations(kind) != _Declarations()


def _is_pydantic_model(kind: _Instance) -> bool:
    return hasattr(kind, "model_fields_set") or hasattr(kind, "__fields_set__")  # Pydantic 2 or 1


def _find_nested(root: object, is_wanted: Callable[[type], bool]) -> list[_Instance]:
    """Return the outermost objects in `root`, or `root` itself, whose class is wanted."""
    found = []
    pending = [root]
    seen_ids = set()
    for value in pending:
        kind: type = type(value)
        if kind in _SCALAR_TYPES or id(value) in seen_ids:
            continue
        seen_ids.add(id(value))
        if is_wanted(kind):
            found.append(value)
        else:
            pending.extend(_choose_reader(kind)(value))
    return found


@lru_cache
def _choose_reader(kind: _Instance) -> Callable[[_Instance], Iterable[object]]:
    """Return a function that gives the items of a collection, or the fields of an object."""
    if issubclass(kind, list | tuple | set | frozenset):
        return iter
    if issubclass(kind, Mapping):
        return methodcaller("values")
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple
    if hasattr(kind, "model_fields_set"):
        names = [name for name, field in kind.model_fields.items() if not field.exclude]
        # `getattr` would warn of a deprecated field.
        return lambda model: [*map(vars(model).get, names), getattr(model, "model_extra", None)]
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    else:
        names = [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    return lambda value: [getattr(value, name, None) for name in names]


@lru_cache
def _find_declarations(kind: _Instance) -> _Declarations:
    """Read the declarations from the schema, where aliases and nested types are resolved."""
    if not dataclasses.is_dataclass(kind):
        return _Declarations()
    root = getattr(kind, "__pydantic_core_schema__", None)
    if root is None:
        return _Declarations()
    definitions = {part["ref"]: part for part in root.get("definitions", ())}
    schema = root
    while schema["type"] != "dataclass-args":  # Validators and references wrap the fields.
        if _is_declared(schema):
            return _Declarations(has_model_serializer=True)
        schema = schema.get("schema") or definitions.get(schema.get("schema_ref"))
        if schema is None:  # The class builds its own schema, so only Pydantic can follow it.
            is_declared = _has_declaration(dict(root), definitions, owner=kind)
            return _Declarations(has_model_serializer=is_declared)
    declared = [field for field in schema["fields"] if _has_declaration(field, dict(definitions))]
    return _Declarations(frozenset(field["name"] for field in declared))


def _has_declaration(schema: object, unvisited: dict[str, _Schema], owner: object = None) -> bool:
    """Search a part of a schema. Each definition that it refers to is removed from `unvisited`.

    The search enters no model or Pydantic dataclass other than `owner`.
    """
    if isinstance(schema, list | tuple):
        return any(_has_declaration(part, unvisited, owner) for part in schema)
    if not isinstance(schema, dict):
        return False
    if not isinstance(schema.get("type"), str):  # the fields of a TypedDict, or a union's choices
        return _has_declaration(list(schema.values()), unvisited, owner)
    if _is_declared(schema):
        return True
    kind = schema.get("cls")
    if kind is not owner and hasattr(kind, "__pydantic_core_schema__"):
        return False  # A nested model or Pydantic dataclass is dumped by its own declarations.
    if schema["type"] == "definition-ref":
        return _has_declaration(unvisited.pop(schema["schema_ref"], None), unvisited, owner)
    parts = [part for key, part in schema.items() if key not in {"default", "metadata"}]
    return _has_declaration(parts, unvisited, owner)


def _is_declared(schema: _Schema) -> bool:
    if schema.get("serialization_exclude") or schema.get("serialization_exclude_if"):
        return True
    if hasattr(schema.get("cls"), "get_secret_value"):
        return True
    serializer = schema.get("serialization", {}).get("function")
    if serializer is None:
        return False
    # Pydantic attaches its own serializers to ordinary types, such as `Sequence`.
    module = getattr(serializer, "__module__", None) or ""
    return not module.startswith("pydantic")
