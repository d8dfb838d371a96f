"""Finds the names in Python source that are private to other code, or whose absence would raise no error."""

import ast
import re
from collections.abc import Iterator

PRIVATE = re.compile(r"_[A-Za-z]\w*")


def fragile_names(source: str) -> set[str]:
    """Return the private names that ``source`` uses, and the names that it probes, searches or compares."""
    nodes = list(ast.walk(ast.parse(source)))
    private = {name for node in nodes for name in _foreign_names(node) if PRIVATE.fullmatch(name)}
    return private | {name for node in nodes for name in _probed_names(node)}


def _foreign_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Attribute(value=ast.Name(id="self" | "cls")):
            return
        case ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            yield name
        case ast.ImportFrom(module=str(module)) if module.partition(".")[0] == "vllm":
            yield from module.split(".")
            yield from (alias.name for alias in node.names)


def _probed_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Call(func=ast.Name(id="getattr"), args=[_, name, _]):
            yield from _identifiers(name)
        case ast.Call(func=ast.Name(id="hasattr"), args=[_, name]):
            yield from _identifiers(name)
        case ast.Call(func=ast.Name(id="find_in_callers"), args=[name, *_]):
            yield from _identifiers(name)
        case ast.Call(func=ast.Attribute(value=ast.Attribute(attr="__name__" | "f_locals")), args=[name, *_]):
            yield from _identifiers(name)
        case ast.Compare(left=ast.Attribute(attr="__name__") | ast.Name(id="method"), comparators=[names]):
            yield from _identifiers(names)


def _identifiers(expression: ast.AST) -> Iterator[str]:
    for node in ast.walk(expression):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.isidentifier():
            yield node.value
