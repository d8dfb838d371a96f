"""The startup check that vLLM still defines the names in :mod:`.private_names`.

It reads vLLM's source, because many of the names cannot be inspected when a connector starts: they are local variables,
belong to other processes, or are attributes that the scheduler sets later.
"""

from __future__ import annotations

import ast
import functools
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import vllm

from p2pkv.connectors.vllm.common.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.private_names import BY_NAME, TABLE, Connector, Reliance
from p2pkv.connectors.vllm.common.versions import RELEASE

PACKAGE: Final = Path(vllm.__file__).parent


def check_private_names(connector: Connector) -> None:
    """Check that vLLM has the names whose absence a connector would not notice otherwise.

    Raises:
        CheckFailed: a name is missing.
    """
    for reliance in TABLE:
        if reliance.check != BY_NAME or reliance.only not in (None, connector):
            continue
        with checking(BY_NAME):
            missing = ", ".join(missing_names(reliance))
        if missing:
            raise CheckFailed(BY_NAME, f"vLLM has no {missing}, which p2pkv needs to {reliance.reason}")


def missing_names(reliance: Reliance) -> Iterator[str]:
    """Yield the names that this release of vLLM should define, but does not."""
    for expected in reliance.names:
        if not expected.apply_to(RELEASE):
            continue
        module, _, owner = expected.place.partition(":")
        path = PACKAGE.joinpath(*module.split("."))
        source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        defined = _names_by_scope(source).get(owner, set())
        yield from (f"{owner or module}.{name}" for name in expected.names.split() if name not in defined)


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
