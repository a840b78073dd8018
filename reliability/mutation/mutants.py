"""The mutants of a module: one condition weakened, one bound moved or one statement removed."""

from __future__ import annotations
import __future__

import ast
import importlib
import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import reduce
from types import CodeType

Function = ast.FunctionDef | ast.AsyncFunctionDef
Trigger = tuple[ast.AST, bool | str | None]
AT_BOUND = "both sides are equal"

OTHER_BOUND = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
LOGGING = ("LogMessage(", "_log.", "_log_", "log_refusal(")
"""Statements that contain these only write to the node's own log, and are left alone."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A function in which `original` is replaced.

    Attributes:
        name: Identifies it for as long as the changed expression stays the same.
        trigger: A node of the function, and the outcome of it without which the change has no
            effect. None stands for any outcome.
    """

    name: str
    module: str
    path: tuple[str, ...]
    function: Function
    original: ast.AST
    replacement: ast.AST
    trigger: Trigger
    has_safety_comment: bool

    def apply(self) -> None:
        """Change the function in this process, which cannot apply another mutant afterwards."""
        _rewrite(self, lambda node: self.replacement if node is self.original else node)


def install_probes(mutants: list[Mutant]) -> set[Trigger]:
    """Make the functions of `mutants` add the triggers that they meet to the returned set."""
    met: set[Trigger] = set()
    by_function = {mutant.function: mutant for mutant in mutants}
    nodes = {id(mutant.trigger[0]): mutant.trigger[0] for mutant in mutants}

    def probe(key: int, value: object, *bounds: object) -> object:
        node = nodes[key]
        met.update(((node, None), (node, bool(value))))
        if any(bounds):
            met.add((node, AT_BOUND))
        return value

    def wrap(node: ast.AST) -> ast.AST:
        if id(node) not in nodes:
            return node
        call = ast.Call(ast.Name("_probe", ast.Load()), [ast.Constant(id(node)), node], [])
        if isinstance(node, ast.stmt):
            call.args[1] = ast.Constant(1)
            return ast.If(call, [node], [])
        if _has_bound(node):
            call.args.append(ast.Compare(node.left, [ast.Eq()], node.comparators))
        return call

    for mutant in by_function.values():
        vars(importlib.import_module(mutant.module))["_probe"] = probe
        _rewrite(mutant, wrap)
    return met


def _rewrite(mutant: Mutant, change: Callable[[ast.AST], ast.AST]) -> None:
    class Rewriter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return change(self.generic_visit(node))

    module = importlib.import_module(mutant.module)
    tree = ast.fix_missing_locations(ast.Module([Rewriter().visit(mutant.function)], []))
    code = compile(tree, module.__file__, "exec", __future__.annotations.compiler_flag)
    found = reduce(inspect.getattr_static, mutant.path, module)
    function = found.fget if isinstance(found, property) else found
    [function.__code__] = [one for one in code.co_consts if isinstance(one, CodeType)]


def mutants_of(module: str) -> Iterator[Mutant]:
    source = inspect.getsource(importlib.import_module(module))
    lines, seen = source.splitlines(), Counter[str]()
    for path, function in _functions(ast.parse(source)):
        is_safety = any("Safety:" in one for one in lines[function.lineno : function.end_lineno])
        nodes = list(ast.walk(function))
        skipped = {part for node in nodes if _is_inert(node) for part in ast.walk(node)}
        conditions = {one for node in nodes for one in _conditions(node)}
        for node in (node for node in nodes if node not in skipped):
            for new, trigger in _replacements(node, is_condition=node in conditions):
                name = f"{'.'.join(path)}: {ast.unparse(node)} -> {ast.unparse(new)}"
                seen[name] += 1
                name += f" ({seen[name]})" if seen[name] > 1 else ""
                yield Mutant(name, module, path, function, node, new, trigger, is_safety)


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


def _has_bound(node: ast.AST) -> bool:
    return isinstance(node, ast.Compare) and len(node.ops) == 1 and type(*node.ops) in OTHER_BOUND


def _replacements(node: ast.AST, *, is_condition: bool) -> Iterator[tuple[ast.AST, Trigger]]:
    if is_condition and not isinstance(node, ast.BoolOp):
        yield from ((ast.Constant(value), (node, not value)) for value in (True, False))
    match node:
        case ast.BoolOp(operator, values):
            for dropped in values:
                rest = [value for value in values if value is not dropped]
                is_or = isinstance(operator, ast.Or)
                trigger = dropped, None if is_or and dropped is values[-1] else is_or
                yield ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0], trigger
        case ast.Compare(left, [operator], right) if _has_bound(node):
            yield ast.Compare(left, [OTHER_BOUND[type(operator)]()], right), (node, AT_BOUND)
        case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(1)):
            yield left, (node, None)
        case ast.Call(ast.Name("min" | "max"), [_, _, *_] as arguments):
            yield from ((one, (node, None)) for one in arguments if type(one) is not ast.Starred)
        case ast.Expr(ast.Call()) | ast.AugAssign() | ast.Delete():
            yield ast.Pass(), (node, None)
        case ast.Assign(targets) if "." in ast.unparse(targets[0]):
            yield ast.Pass(), (node, None)
