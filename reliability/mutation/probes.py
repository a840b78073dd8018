"""Finds the mutants that a test reaches, by running it once on code with probes.

A test reaches a mutant if the changed expression or assignment would have had another value. If
evaluating the change could have a side effect, it is enough that the original code runs.
"""

from __future__ import annotations

import ast
import importlib
from collections import defaultdict
from collections.abc import Callable

from reliability.mutation.mutants import Mutant

PURE_FUNCTIONS = frozenset({"all", "any", "bool", "isinstance", "len", "majority", "max", "min"})


def install_probes(mutants: list[Mutant]) -> set[str]:
    """Make the functions of `mutants` add the names of reached mutants to the returned set."""
    reached: set[str] = set()

    def probe(name: str, is_different: Callable[[], bool]) -> None:
        try:
            if is_different():
                reached.add(name)
        except Exception:  # noqa: BLE001 - the mutant would raise it too
            reached.add(name)

    probes = defaultdict[ast.AST, list[str]](list)
    for mutant in mutants:
        name = repr(mutant.name)
        call = f"{name} not in _reached and _probe({name}, lambda: {_difference(mutant)})"
        probes[mutant.original].append(call)
        vars(importlib.import_module(mutant.module)).update(_probe=probe, _reached=reached)

    def add_probes(node: ast.AST) -> ast.AST:
        if node not in probes:
            return node
        calls = [ast.parse(call, mode="eval").body for call in probes[node]]
        if isinstance(node, ast.stmt):
            return ast.If(ast.Constant(value=True), [*map(ast.Expr, calls), node], [])
        return ast.BoolOp(ast.Or(), [*calls, node])  # No probe returns a true value.

    for mutant in {mutant.function: mutant for mutant in mutants}.values():
        mutant.rewrite_function(add_probes)
    return reached


def _difference(mutant: Mutant) -> str:
    """Return an expression that is false only if the mutant makes no difference at this moment."""
    match mutant.original:
        case ast.Assign([target], value):
            old, new = target, value
        case ast.expr():
            old, new = mutant.original, mutant.replacement
        case _:
            return "True"
    if not (_is_pure(old) and _is_pure(new)) or isinstance(new, ast.List | ast.Dict):
        return "True"
    convert = "bool" if mutant.is_condition else ""
    return f"{convert}({ast.unparse(old)}) != {convert}({ast.unparse(new)})"


def _is_pure(expression: ast.AST) -> bool:
    """Whether an expression can be evaluated twice. Properties are taken to have no side effect."""
    return not any(
        isinstance(node, ast.NamedExpr | ast.Await)
        or (isinstance(node, ast.Call) and ast.unparse(node.func) not in PURE_FUNCTIONS)
        for node in ast.walk(expression)
    )
