"""Generate the tables in docs/configuration.md and the ``config`` section of the Helm chart's schema.

Run this after changing a setting. Tests fail if the generated files are out of date.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
from pathlib import Path
from typing import Any

import msgspec

from p2pkv.config import Config, Section
from p2pkv.config.values import kind_of

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs" / "configuration.md"
CHART_SCHEMA = ROOT / "helm" / "p2pkv" / "values.schema.json"
SET_BY_CHART = {
    "state_dir", "engine.socket", "engine.socket_group", "peer.dns", "peer.keys", "peer.tls_certificate",
    "peer.tls_key", "peer.tls_authority", "http.enabled", "http.tokens", "http.tls_certificate", "http.tls_key",
    "http.tls_authority", "store.keeper",
}  # fmt: skip
"""Settings that the Helm chart derives from other values, so users cannot set them directly."""
BEGIN = "<!-- settings: written by scripts/write_configuration.py -->\n"
END = "<!-- /settings -->\n"


def descriptions(section: type[Section]) -> dict[str, str]:
    """Return the docstring of each field in a configuration section."""
    [body] = ast.parse(inspect.getsource(section)).body
    assert isinstance(body, ast.ClassDef)
    found, name = {}, ""
    for statement in body.body:
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            name = statement.target.id
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant) and name:
            found[name] = " ".join(str(statement.value.value).split())
            name = ""
    return found


def rows(section: type[Section], prefix: str = "") -> list[str]:
    """Return a section's Markdown table rows: setting, allowed values, default and description."""
    docs = descriptions(section)
    lines = []
    for field in msgspec.structs.fields(section):
        if isinstance(field.type, type) and issubclass(field.type, Section):
            continue
        kind, several = kind_of(field.type)
        allowed = re.sub(r" \([^)]*\)", "", kind.allowed)  # the page has examples of each kind
        takes = f"a list, each {allowed}" if several else allowed
        value = field.default
        default = f"`{str(value).lower() if isinstance(value, bool) else value}`" if value not in ("", ()) else "empty"
        text = docs[field.name]
        lines.append(f"| `{prefix}{field.name}` | {takes} | {default} | {text} |".replace("&", "&amp;"))
    return lines


def tables() -> str:
    """Return the Markdown tables of all settings, one per section."""
    head = ["| Setting | Values | Default | Description |", "|---|---|---|---|"]
    parts = ["\n".join([*head, *rows(Config)])]
    for field in msgspec.structs.fields(Config):
        if isinstance(field.type, type) and issubclass(field.type, Section):
            title = f"### {field.name}\n\n{inspect.getdoc(field.type)}\n"
            parts.append("\n".join([title, *head, *rows(field.type, f"{field.name}.")]))
    return "\n\n".join(parts) + "\n"


def written(page: str) -> str:
    """Return the page with its settings tables regenerated."""
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    assert begin and end, "the page has lost its markers"
    return f"{before}{begin}\n{tables()}\n{end}{after}"


def section_schema(section: type[Section], prefix: str = "") -> dict[str, Any]:
    """Return the JSON Schema of a section, excluding the settings that the chart derives."""
    docs, properties = descriptions(section), {}
    for field in msgspec.structs.fields(section):
        key = f"{prefix}{field.name}"
        if isinstance(field.type, type) and issubclass(field.type, Section):
            properties[field.name] = section_schema(field.type, f"{key}.")
        elif key not in SET_BY_CHART:
            kind, several = kind_of(field.type)
            one = dict(kind.schema)
            schema = {"type": ["array", "string"], "items": one} if several else one
            properties[field.name] = {"description": f"{docs[field.name]} Takes {kind.allowed}."} | schema
    return {"type": "object", "additionalProperties": False, "properties": properties}


def with_settings(schema: str) -> str:
    """Return the chart's schema with its ``config`` section regenerated."""
    tree = json.loads(schema)
    config = section_schema(Config)
    # The pod's memory request is derived from the capacity, so a percentage is not allowed.
    config["properties"]["store"]["properties"]["capacity"]["pattern"] = r"^[0-9]+(\.[0-9]+)? ?[KMGT]i?B?$"
    tree["properties"]["config"] = {"description": "Agent settings; see docs/configuration.md."} | config
    return json.dumps(tree, indent=2) + "\n"


if __name__ == "__main__":
    PAGE.write_text(written(PAGE.read_text()))
    CHART_SCHEMA.write_text(with_settings(CHART_SCHEMA.read_text()))
