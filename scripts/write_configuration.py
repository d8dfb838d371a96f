"""Writes what is made of the settings: the tables of docs/configuration.md, and ``config`` in the Helm chart's schema.

Tests fail where these and the settings differ: run this after a change of either.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
from pathlib import Path
from typing import Any

import msgspec

from p2pkv.config import WITHOUT_EFFECT, Config, Section
from p2pkv.config.values import kind_of

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs" / "configuration.md"
CHART_SCHEMA = ROOT / "helm" / "p2pkv" / "values.schema.json"
OF_THE_CHART = {
    "state_dir", "engine.socket", "engine.socket_group", "peer.dns", "peer.keys", "peer.tls_certificate",
    "peer.tls_key", "peer.tls_authority", "http.enabled", "http.tokens", "http.tls_certificate", "http.tls_key",
    "http.tls_authority",
}  # fmt: skip
"""Settings that the chart makes of other values: nobody gives them."""
BEGIN = "<!-- settings: written by scripts/write_configuration.py -->\n"
END = "<!-- /settings -->\n"


def texts(section: type[Section]) -> dict[str, str]:
    """What stands under each field of a section."""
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
    """A table's rows: setting, what it takes, default, text."""
    told = texts(section)
    lines = []
    for field in msgspec.structs.fields(section):
        if isinstance(field.type, type) and issubclass(field.type, Section):
            continue
        kind, several = kind_of(field.type)
        allowed = re.sub(r" \([^)]*\)", "", kind.allowed)  # the page has examples of each kind
        takes = f"a list, each {allowed}" if several else allowed
        value = field.default
        default = f"`{str(value).lower() if isinstance(value, bool) else value}`" if value not in ("", ()) else "empty"
        text = told[field.name]
        lines.append(f"| `{prefix}{field.name}` | {takes} | {default} | {text} |".replace("&", "&amp;"))
    return lines


def tables() -> str:
    """All settings, a table for each section."""
    head = ["| setting | takes | default | |", "|---|---|---|---|"]
    parts = ["\n".join([*head, *rows(Config)])]
    for field in msgspec.structs.fields(Config):
        if isinstance(field.type, type) and issubclass(field.type, Section):
            title = f"### {field.name}\n\n{inspect.getdoc(field.type)}\n"
            parts.append("\n".join([title, *head, *rows(field.type, f"{field.name}.")]))
    if WITHOUT_EFFECT:
        title = "### Without effect\n\nAccepted from older configurations; the agent names them in its log at start.\n"
        parts.append("\n".join([title, "| setting | |", "|---|---|"] + _without_effect()))
    return "\n\n".join(parts) + "\n"


def _without_effect() -> list[str]:
    return [f"| `{key}` | {why} |" for key, why in sorted(WITHOUT_EFFECT.items())]


def written(page: str) -> str:
    """The page with today's tables."""
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    assert begin and end, "the page has lost its markers"
    return f"{before}{begin}\n{tables()}\n{end}{after}"


def section_schema(section: type[Section], prefix: str = "") -> dict[str, Any]:
    """JSON Schema of a section, without the chart's own settings."""
    told, properties = texts(section), {}
    for field in msgspec.structs.fields(section):
        key = f"{prefix}{field.name}"
        if isinstance(field.type, type) and issubclass(field.type, Section):
            properties[field.name] = section_schema(field.type, f"{key}.")
        elif key not in OF_THE_CHART:
            kind, several = kind_of(field.type)
            one = dict(kind.schema)
            schema = {"type": ["array", "string"], "items": one} if several else one
            properties[field.name] = {"description": f"{told[field.name]} Takes {kind.allowed}."} | schema
    return {"type": "object", "additionalProperties": False, "properties": properties}


def with_settings(schema: str) -> str:
    """The chart's schema with today's settings in ``config``."""
    tree = json.loads(schema)
    config = section_schema(Config)
    # Memory requests follow it, so it is no share of what the node happens to have.
    config["properties"]["store"]["properties"]["capacity"]["pattern"] = r"^[0-9]+(\.[0-9]+)? ?[KMGT]i?B?$"
    tree["properties"]["config"] = {"description": "The agents' settings, as docs/configuration.md has them."} | config
    return json.dumps(tree, indent=2) + "\n"


if __name__ == "__main__":
    PAGE.write_text(written(PAGE.read_text()))
    CHART_SCHEMA.write_text(with_settings(CHART_SCHEMA.read_text()))
