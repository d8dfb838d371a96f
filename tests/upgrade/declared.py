"""Public names that a source tree declares, read without importing it: most connectors need their engine."""

import ast
import json
import re
import tomllib

MODULES = re.compile(r"p2pkv\.(connectors(\.[a-z]\w*)+|testing|store\.eviction\.policy|scheduler\.plugins)")
"""The public modules that users and engines import, other than the client."""


def documented_imports(source):
    """Return the ``module:name`` pairs that a version documents. Classes named P2PKV... count with their module."""
    patterns = ["README.md", "pyproject.toml", "docs/*.md", "examples/**/*.yaml", "helm/**/*.yaml"]
    text = " ".join(file.read_text() for pattern in patterns for file in source.glob(pattern))
    words = {*re.findall(r"\w+", text), *re.findall(r"p2pkv(?:\.\w+)+", text)}
    pairs = (path.split(":") for path in importable(source, with_imported=False))
    return {f"{module}:{name}" for module, name in pairs if module in words and (name in words or "P2PKV" in name)}


def importable(source, *, with_imported):
    """Yield ``module:name`` of the classes and functions in :data:`MODULES`, and of what their packages re-export."""
    for file in source.glob("p2pkv/**/*.py"):
        module = ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        if not MODULES.fullmatch(module):
            continue
        for node in ast.parse(file.read_text()).body:
            match node:
                case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                    yield f"{module}:{name}"
                case ast.Assign(targets=[ast.Name(id="__all__")]):
                    yield from (f"{module}:{name}" for name in ast.literal_eval(node.value))
                case ast.ImportFrom(names=names) if with_imported:
                    yield from (f"{module}:{each.asname or each.name}" for each in names)


def entry_points(source):
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    groups = {"scripts": project["scripts"], **project.get("entry-points", {})}
    points = {f"{group} {name}" for group, entries in groups.items() for name in entries}
    return points | {f"extra {name}" for name in project["optional-dependencies"]}


def metrics(source):
    """Return the documented metrics. Unlike a scrape of an agent, they include the router's and the engines'."""
    page = source / "docs" / "metrics.md"
    return set(re.findall(r"^\| `([\w:]*p2pkv\w+)`", page.read_text(), re.MULTILINE)) if page.exists() else set()


def chart_values(source):
    """Return the paths of the chart's values, and ``path=choice`` for enumerations."""

    def walk(schema, path):
        yield path
        if isinstance(schema, bool):
            return
        yield from (f"{path}={choice}" for choice in schema.get("enum", ()))
        for name, inner in schema.get("properties", {}).items():
            yield from walk(inner, f"{path}.{name}")
        for inner in [*schema.get("anyOf", ()), *schema.get("oneOf", ())]:
            yield from walk(inner, path)
        if isinstance(items := schema.get("items"), dict):
            yield from walk(items, f"{path}[]")

    chart = source / "helm" / "p2pkv"
    if not chart.exists():
        return set()
    presets = {f"preset {file.name}" for file in chart.glob("presets/*")}
    return presets | set(walk(json.loads((chart / "values.schema.json").read_text()), ""))
