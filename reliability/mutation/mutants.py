"""The mutants of a module: one condition weakened, one bound moved or one statement removed."""

from __future__ import annotations
import __future__

import ast
import importlib
import inspect
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import reduce
from types import CodeType

Function = ast.FunctionDef | ast.AsyncFunctionDef

OTHER_BOUND = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
LOGGING = ("LogMessage(", "_log.", "_log_", "log_refusal(")
"""Statements that contain these only write to the node's own log, and are left alone."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A function in which the node at `position` of `ast.walk` is replaced.

    Attributes:
        name: Identifies it for as long as the changed expression stays the same.
    """

    name: str
    module: str
    path: tuple[str, ...]
    function: Function
    position: int
    replacement: ast.AST
    has_safety_comment: bool

    def apply(self) -> None:
        """Replace the function's code in this process, for all references to it."""
        function = deepcopy(self.function)
        original, replacement = list(ast.walk(function))[self.position], self.replacement

        class Replacer(ast.NodeTransformer):
            def visit(self, node: ast.AST) -> ast.AST:
                return replacement if node is original else self.generic_visit(node)

        tree = ast.fix_missing_locations(ast.Module([Replacer().visit(function)], []))
        code = compile(tree, self.module, "exec", __future__.annotations.compiler_flag)
        found = reduce(inspect.getattr_static, self.path, importlib.import_module(self.module))
        target = found.fget if isinstance(found, property) else found
        [target.__code__] = [one for one in code.co_consts if isinstance(one, CodeType)]


def mutants_of(module: str) -> Iterator[Mutant]:
    source = inspect.getsource(importlib.import_module(module))
    lines, seen = source.splitlines(), Counter[str]()
    for path, function in _functions(ast.parse(source)):
        is_safety = any("Safety:" in one for one in lines[function.lineno : function.end_lineno])
        skipped = {
            part for node in ast.walk(function) if _is_inert(node) for part in ast.walk(node)
        }
        conditions = {one for node in ast.walk(function) for one in _conditions(node)}
        for position, node in enumerate(ast.walk(function)):
            for new in (
                () if node in skipped else _replacements(node, is_condition=node in conditions)
            ):
                name = f"{'.'.join(path)}: {ast.unparse(node)} -> {ast.unparse(new)}"
                seen[name] += 1
                name += f" ({seen[name]})" if seen[name] > 1 else ""
                yield Mutant(name, module, path, function, position, new, is_safety)


def _functions(parent: ast.Module | ast.ClassDef, *path: str) -> Iterator[tuple[tuple, Function]]:
    for node in parent.body:
        if isinstance(node, ast.ClassDef):
            yield from _functions(node, *path, node.name)
        elif isinstance(node, Function) and not any(
            isinstance(decorator, ast.Attribute) for decorator in node.decorator_list
        ):
            yield (*path, node.name), node


def _is_inert(node: ast.AST) -> bool:
    """Whether a node is an assertion, a type or a text, or only logs."""
    if isinstance(node, ast.If):
        return not node.orelse and _is_inert(node.body[-1])
    is_logging = isinstance(node, ast.Expr) and any(map(ast.unparse(node).__contains__, LOGGING))
    return is_logging or isinstance(node, ast.Assert | ast.arguments | ast.JoinedStr)


def _conditions(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.If(test) | ast.IfExp(test) | ast.match_case(guard=ast.expr() as test):
            return [test]
        case ast.comprehension(ifs=tests):
            return tests
    return []


def _replacements(node: ast.AST, *, is_condition: bool) -> Iterator[ast.AST]:
    if is_condition and not isinstance(node, ast.BoolOp):
        yield from map(ast.Constant, (True, False))
    match node:
        case ast.BoolOp(operator, values):
            for dropped in values:
                rest = [value for value in values if value is not dropped]
                yield ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0]
        case ast.Compare(left, [operator], right) if type(operator) in OTHER_BOUND:
            yield ast.Compare(left, [OTHER_BOUND[type(operator)]()], right)
        case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(1)):
            yield left
        case ast.Call(ast.Name("min" | "max"), [_, _, *_] as arguments):
            yield from (one for one in arguments if not isinstance(one, ast.Starred))
        case ast.Expr(ast.Call()) | ast.AugAssign() | ast.Delete():
            yield ast.Pass()
        case ast.Assign(targets) if "." in ast.unparse(targets[0]):
            yield ast.Pass()
