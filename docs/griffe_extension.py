"""Lets mkdocstrings show the methods that the clients create by wrapping `Operations`."""

from __future__ import annotations

import griffe


class ClientMethods(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        for name in "Client", "AsyncClient":
            _unwrap_methods(pkg[f"client.clients.{name}"], pkg["client.operations.Operations"])


def _unwrap_methods(client: griffe.Class, operations: griffe.Class) -> None:
    """Turn each `append = _blocking_method(Operations.append)` from an attribute into a method."""
    for name, attribute in client.attributes.items():
        call = attribute.value
        if not isinstance(call, griffe.ExprCall) or name not in operations.functions:
            continue
        operation = operations[name]
        _, *iterator = call.arguments
        method = griffe.Function(
            name,
            lineno=attribute.lineno,
            parameters=operation.parameters,
            returns=_declared_type(iterator[-1]) if iterator else operation.returns,
            docstring=operation.docstring,
        )
        if client.name == "AsyncClient":
            method.labels = operation.labels
        client.set_member(name, method)


def _declared_type(argument: griffe.Expr) -> griffe.Expr:
    """Return the type that `argument` names, which may be written as `GenericAlias(A, B)`."""
    if not isinstance(argument, griffe.ExprCall):
        return argument
    origin, parameter = argument.arguments
    return griffe.ExprSubscript(origin, parameter)
