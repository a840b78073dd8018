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

OTHER_BOUND = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}


@dataclass(frozen=True, slots=True)
class Mutant:
    """A function in which `original` is replaced.

    Attributes:
        name: The function and the change. Equal changes in one function are numbered in order.
        function_name: The name within the module, such as `Raft.step`.
        is_condition: Only the truth value of `original` is used.
    """

    name: str
    module: str
    function_name: str
    function: Function
    original: ast.AST
    replacement: ast.AST
    is_condition: bool
    has_safety_comment: bool

    def apply(self) -> None:
        """Change the function in this process, which cannot apply another mutant afterwards."""
        self.rewrite_function(lambda node: self.replacement if node is self.original else node)

    def rewrite_function(self, change: Callable[[ast.AST], ast.AST]) -> None:
        """Pass each node of the function through `change`, children first, and load the result."""

        class Rewriter(ast.NodeTransformer):
            def visit(self, node: ast.AST) -> ast.AST:
                return change(self.generic_visit(node))

        module = importlib.import_module(self.module)
        tree = ast.fix_missing_locations(ast.Module([Rewriter().visit(self.function)], []))
        code = compile(tree, module.__file__, "exec", __future__.annotations.compiler_flag)
        found = reduce(inspect.getattr_static, self.function_name.split("."), module)
        function = inspect.unwrap(found.fget if isinstance(found, property) else found)
        [function.__code__] = [
            one
            for one in code.co_consts
            if isinstance(one, CodeType) and one.co_name == self.function.name
        ]


def mutants_of(module: str) -> Iterator[Mutant]:
    source = inspect.getsource(importlib.import_module(module))
    lines = source.splitlines()
    for function_name, function in _functions(ast.parse(source)):
        is_safety = any("Safety:" in one for one in lines[function.lineno : function.end_lineno])
        conditions = {one for node in ast.walk(function) for one in _conditions(node)}
        changes = [
            (node, replacement, description, branch)
            for statement in function.body
            for node, branch in _walk(statement, "")
            for replacement, description in _replacements(node, is_condition=node in conditions)
        ]
        uses, names = Counter(description for _, _, description, _ in changes), Counter[str]()
        for node, replacement, description, branch in changes:
            name = f"{function_name}: {description}"
            if uses[description] > 1 and branch:
                name += f" [{branch}]"
            names[name] += 1
            if names[name] > 1:
                name += f" ({names[name]})"
            is_condition = node in conditions
            yield Mutant(
                name, module, function_name, function, node, replacement, is_condition, is_safety
            )


def function_names(module: str) -> set[str]:
    """Return the names of a module's functions and methods, without their classes."""
    tree = ast.parse(inspect.getsource(importlib.import_module(module)))
    return {function.name for _, function in _functions(tree)}


def _functions(
    parent: ast.Module | ast.ClassDef, prefix: str = ""
) -> Iterator[tuple[str, Function]]:
    """Yield the functions, methods and property getters, with their names."""
    for node in parent.body:
        if isinstance(node, ast.ClassDef):
            yield from _functions(node, f"{prefix}{node.name}.")
        elif isinstance(node, Function) and not any(
            isinstance(decorator, ast.Attribute) for decorator in node.decorator_list
        ):
            yield prefix + node.name, node


def _walk(node: ast.AST, branch: str) -> Iterator[tuple[ast.AST, str]]:
    """Yield the nodes that may be mutated, each with the innermost `case` or `if` around it."""
    if _is_excluded(node):
        return
    yield node, branch
    for child in ast.iter_child_nodes(node):
        if isinstance(node, ast.match_case):
            yield from _walk(child, f"case {ast.unparse(node.pattern)}")
        elif isinstance(node, ast.If) and child in node.body:
            yield from _walk(child, f"if {ast.unparse(node.test)}")
        else:
            yield from _walk(child, branch)


def _is_excluded(node: ast.AST) -> bool:
    """Whether a node is an assertion, a signature or a text, or only logs."""
    match node:
        case ast.If(body=[*assignments, last], orelse=[]):
            return _is_logging(last) and all(map(_is_local_assignment, assignments))
        case ast.IfExp(body=ast.JoinedStr()) | ast.IfExp(orelse=ast.JoinedStr()):
            return True
    return _is_logging(node) or isinstance(node, ast.Assert | ast.arguments | ast.JoinedStr)


def _is_logging(node: ast.AST) -> bool:
    match node:
        case ast.Expr(ast.Call(args=[ast.Call(ast.Name("LogMessage"))])):
            return True
        case ast.Expr(ast.Call(ast.Attribute(ast.Name("_log")))):
            return True
        case ast.Expr(ast.Call(ast.Attribute(attr=name) | ast.Name(name))):
            return name.startswith(("_log_", "log_"))
    return False


def _is_local_assignment(node: ast.AST) -> bool:
    match node:
        case ast.Assign(targets):
            return not any(
                isinstance(part, ast.Attribute | ast.Subscript)
                for target in targets
                for part in ast.walk(target)
            )
        case ast.AnnAssign(ast.Name()):
            return True
    return False


def _conditions(node: ast.AST) -> list[ast.expr]:
    match node:
        case ast.If(test) | ast.IfExp(test) | ast.match_case(guard=ast.expr() as test):
            return [test]
        case ast.comprehension(ifs=tests):
            return tests
    return []


def _replacements(node: ast.AST, *, is_condition: bool) -> Iterator[tuple[ast.AST, str]]:
    """Yield what may replace a node, with a description of the change."""
    replacements: list[ast.AST] = []
    if is_condition and not isinstance(node, ast.BoolOp):
        replacements += ast.Constant(value=True), ast.Constant(value=False)
    match node:
        case ast.BoolOp(operator, values):
            for dropped in values:
                rest = [value for value in values if value is not dropped]
                replacement = ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0]
                yield replacement, f"drop {ast.unparse(dropped)}"
        case ast.Compare(left, [operator], right) if type(operator) in OTHER_BOUND:
            replacements.append(ast.Compare(left, [OTHER_BOUND[type(operator)]()], right))
        case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(1)):
            replacements.append(left)
        case ast.Call(ast.Name("min" | "max"), [_, _, *_] as arguments):
            replacements += (one for one in arguments if not isinstance(one, ast.Starred))
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Assign():
            if not _is_local_assignment(node):
                yield ast.Pass(), f"remove {ast.unparse(node)}"
    for replacement in replacements:
        yield replacement, f"{ast.unparse(node)} -> {ast.unparse(replacement)}"
