"""Finds names in the source of the installed vLLM, without importing its modules."""

from __future__ import annotations

import ast
import functools
from collections import defaultdict
from pathlib import Path
from typing import Final

import vllm

from p2pkv.connectors.vllm.common.private_names import Names

PACKAGE: Final = Path(vllm.__file__).parent


def undefined(expected: Names) -> list[str]:
    """Return the qualified names that vLLM does not define."""
    module, _, owner = expected.place.partition(":")
    path = PACKAGE.joinpath(*module.split("."))
    package = path / "__init__.py"
    source = package if package.exists() else path.with_suffix(".py")
    defined = _names_by_scope(source).get(owner, set())
    return [f"{owner or module}.{name}" for name in expected.names.split() if name not in defined]


@functools.cache
def _names_by_scope(source: Path) -> dict[str, set[str]]:
    """Return the names that a module defines: its own under "", and others under ``Class`` or ``Class.method``."""
    by_scope: defaultdict[str, set[str]] = defaultdict(set)

    def visit(node: ast.AST, scope: str) -> None:
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                by_scope[scope].add(name)
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                by_scope[scope.partition(".")[0]].add(name)
            case ast.alias():
                by_scope[scope].add(node.asname or node.name)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                by_scope[scope].add(name)
                scope = f"{scope}.{name}" if scope else name
        if isinstance(node, ast.Tuple) or not isinstance(node, ast.expr):  # other expressions have no definitions
            for child in ast.iter_child_nodes(node):
                visit(child, scope)

    if source.exists():
        visit(ast.parse(source.read_bytes()), "")
    return by_scope
