"""Lists the public interfaces of a version, and stores those of the releases in ``snapshots/``.

Each line is an item that every later version must have. ``SUBJECT requires NAMES`` lists what a caller or a subclass
must supply, and a later version may require less. A release's file has only the items that earlier releases lack.

``removed.txt`` lists the items that were removed, because they had no effect.

After adding a version to ``releases.py``, run ``python -m tests.upgrade.interfaces``. Never edit a release's file.
"""

import json
import re
import subprocess
import sys

from tests.cluster.agents import Cluster
from tests.upgrade import declared
from tests.upgrade.releases import HERE, RELEASED, ROOT, agent_of, build, extract, script_in

SNAPSHOTS = HERE / "snapshots"
PROMISED = list(RELEASED)[list(RELEASED).index("1.5.0") :]
"""The releases whose interfaces must keep working."""
INTERNAL = re.compile(
    r"client \w+\.(add_region|announce|client|connection|connection_now|drop_region|forget|give_up|here|jobs|live"
    r"|loads?_here|memory|number|prepare_connections|probe|silent_s|submit|take|wake|watch|FIELDS|DEFAULTS)"
    r"\b|extension [\w.]+:_"
)
"""Undocumented members that only the package's own classes use."""


def of_this_tree():
    imports = {f"import {path}" for path in declared.importable(ROOT, with_imported=True)}
    surface = [sys.executable, "-P", HERE / "surface.py"]  # with site hooks, which find the benchmarks' commands
    return _items(ROOT, ROOT, surface) | imports


def of_release(source):
    def is_public(item):
        member = re.search(r":(?:Endpoint|Cell)\.(\w+)", item)  # most members of these two are internal
        return member[1] in documented if member else not INTERNAL.match(item)

    pages = [*source.glob("docs/router-policy.md"), *source.glob("docs/conformance.md")]
    documented = {word for page in pages for word in re.findall(r"[`.](\w+)[`.(]", page.read_text())}
    imports = {f"import {path}" for path in declared.documented_imports(source)}
    site = build(source)
    return set(filter(is_public, _items(source, site, script_in(site, "surface.py")))) | imports


def stored(version):
    return set((SNAPSHOTS / f"{version}.txt").read_text().splitlines())


def removed():
    return stored("removed")


def added_by(version):
    """Return the items of a release, built from its commit, that the snapshots of earlier releases lack."""
    earlier = PROMISED[: PROMISED.index(version)]
    return of_release(extract(version)).difference(*map(stored, earlier))


def broken(then, now):
    """Return the items of an earlier version that a later one lacks, or for which it requires more."""

    def parse(item):
        subject, separator, names = item.partition(" requires")
        return subject + separator, set(names.split())

    offered = dict(map(parse, now))

    def holds(item):
        subject, names = parse(item)
        return subject in offered and offered[subject] <= names

    return sorted(item for item in then if not holds(item))


def _items(source, site, surface):
    items = set(subprocess.check_output(surface, text=True).splitlines())
    for kind, names in {
        "package": declared.entry_points,
        "option": declared.connector_options,
        "chart": declared.chart_values,
        "metric": declared.metrics,
        "router": declared.router_routes,
    }.items():
        items |= {f"{kind} {name}" for name in names(source) if name}
    with Cluster() as cluster:
        agent = cluster.launch(program=agent_of(site)).ready()
        return items | set(_routes(json.loads(agent.http("/openapi.json")[1])))


def _routes(api):
    """Yield the agent's routes with their parameters and fields. The names of schemas are not part of the API."""

    def fields(schema, path, is_request, seen=()):
        if (reference := schema.get("$ref")) and reference not in seen:
            target = api["components"]["schemas"][reference.rpartition("/")[2]]
            yield from fields(target, path, is_request, (*seen, reference))
        if is_request and "properties" in schema:
            yield " ".join([f"{path} requires", *sorted(schema.get("required", ()))])
        for name, inner in schema.get("properties", {}).items():
            yield f"{path}.{name}"
            yield from fields(inner, f"{path}.{name}", is_request, seen)
        for inner in schema.get("anyOf", ()):
            yield from fields(inner, path, is_request, seen)
        for key in ("items", "additionalProperties"):
            if isinstance(inner := schema.get(key), dict):
                yield from fields(inner, f"{path}[]", is_request, seen)

    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield (route := f"route {method.upper()} {path}")
            yield from (f"{route} ?{each['name']}" for each in operation.get("parameters", ()))
            bodies = [("response", body) for status, body in operation["responses"].items() if status.startswith("2")]
            for name, body in [("request", operation.get("requestBody", {})), *bodies]:
                for content in body.get("content", {}).values():
                    yield from fields(content.get("schema", {}), f"{route} {name}", name == "request")


if __name__ == "__main__":
    for version in PROMISED:
        (SNAPSHOTS / f"{version}.txt").write_text("".join(f"{item}\n" for item in sorted(added_by(version))))
