"""Public names that a source tree declares, read without importing it: most connectors need their engine."""

import ast
import json
import re
import tomllib

MODULES = re.compile(r"p2pkv\.(connectors(\.[a-z]\w*)+|testing|store\.eviction\.policy|scheduler\.plugins)")
"""The public modules that users and engines import, other than the client."""


def documented_imports(source):
    """Return the ``module:name`` pairs that a version documents. Classes named P2PKV... count with their module."""
    patterns = ["README.md", "pyproject.toml", "docs/**/*.md", "examples/**/*.yaml", "helm/**/*.yaml"]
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


def connector_options(source):
    """Return ``owner.option`` for each connector's options, including inherited ones and those passed on to vLLM."""
    found, classes = set(), {}
    for file, text in _connectors(source):
        for node in ast.parse(text).body if re.search(r"^(class \w*Options|VLLM_SETTINGS)", text, re.MULTILINE) else ():
            match node:
                case ast.ClassDef(name=name) if name.endswith("Options"):
                    classes[file.parent.name if file.stem == "connector" else file.stem, name] = node
                case ast.AnnAssign(target=ast.Name(id="VLLM_SETTINGS")):
                    found |= {f"vllm.{name}" for name in ast.literal_eval(node.value)}

    def fields(module, name):
        if node := classes.get((module, name)) or classes.get(("options", name)):
            yield from (each.target.id for each in node.body if isinstance(each, ast.AnnAssign))
            for base in node.bases:
                yield from fields(module, ast.unparse(base))

    bases = {(module, ast.unparse(base)) for (module, _), node in classes.items() for base in node.bases}
    for module, name in classes.keys() - bases:
        found |= {f"{module if name == 'Options' else name}.{field}" for field in fields(module, name)}
    return found


def metrics(source):
    """Return the engines' metrics, and those of ``docs/metrics.md``, which ``tests/watch`` compares with scrapes."""
    page = "".join(file.read_text() for file in source.glob("docs/metrics.md"))
    engines = {name for _, text in _connectors(source) for name in re.findall(r'"([\w{}]+:p2pkv_\w+)"', text)}
    return engines | set(re.findall(r"^\| `([\w:]*p2pkv\w+)`", page, re.MULTILINE))


def router_routes(source):
    """Return the paths for which the router's proxy has a handler. It forwards all others."""
    text = "".join(file.read_text() for file in source.glob("p2pkv/scheduler/**/proxy.py"))
    return set(re.findall(r'"(/[\w/]+)"[:,] \w', text))


def _connectors(source):
    return [(file, file.read_text()) for file in source.glob("p2pkv/connectors/**/*.py")]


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
