"""Generates the HTTP API's OpenAPI schema from its msgspec structs."""

from __future__ import annotations

from typing import Any, Final, get_origin

import msgspec
from fastapi import FastAPI

from p2pkv.agent.http.errors import REASONS
from p2pkv.agent.ops.types import DrainRequest, EvictRequest, RecordRequest, ReleaseRequest, RetainRequest
from p2pkv.query.types import PlanRequest, ScoreRequest
from p2pkv.web.problem import Problem

TOKENS: Final = {"token": {"type": "http", "scheme": "bearer", "description": "One of the agent's http.tokens."}}
"""The OpenAPI security scheme of operator routes and lookups."""
STRICT: Final = frozenset(
    kind.__name__ for kind in (DrainRequest, EvictRequest, RecordRequest, ReleaseRequest, RetainRequest)
)
"""Names of the schemas of state-changing requests. These schemas reject unknown fields."""
_REFERENCE: Final = "#/components/schemas/{name}"
_TYPES: Final[set[Any]] = set()
"""The types that the routes refer to. The schemas of their structs are generated on demand, to shorten startup."""


def route_schema(response: Any, body: Any = None, *error_statuses: int, refusal: Any = Problem) -> dict[str, Any]:
    """Return the FastAPI arguments that document a route's response, request body and error statuses."""

    def content(kind: Any) -> dict[str, Any]:
        _TYPES.add(kind)
        if get_origin(kind) is None:
            schema = {"$ref": _REFERENCE.format(name=kind.__name__)}
        else:
            [schema], _ = msgspec.json.schema_components([kind], ref_template=_REFERENCE)
        return {"application/json": {"schema": schema}}

    route: dict[str, Any] = {"responses": {200: {"description": "Success.", "content": content(response)}}}
    if body is not None:
        route["openapi_extra"] = {"requestBody": {"required": True, "content": content(body)}}
        error_statuses = (400, 408, 413, 422, 503, *error_statuses)
    for status in error_statuses:
        route["responses"][status] = {"description": REASONS[status], "content": content(refusal)}
    return route


def lookup_route(response: Any, body: Any = None, *error_statuses: int) -> dict[str, Any]:
    """Return :func:`route_schema` for a route that needs a token only from other hosts."""
    route = route_schema(response, body, 401, 403, *error_statuses)
    route.setdefault("openapi_extra", {})["security"] = [{}, {"token": []}]
    return route


def add_schemas(app: FastAPI) -> None:
    """Add the schemas of the routes' structs to the application's OpenAPI document."""
    described_by_fastapi = app.openapi

    def openapi() -> dict[str, Any]:
        if app.openapi_schema is None:
            schemas = described_by_fastapi().setdefault("components", {}).setdefault("schemas", {})
            schemas.update(msgspec.json.schema_components(sorted(_TYPES, key=str), ref_template=_REFERENCE)[1])
            _complete(schemas)
            described_by_fastapi()["components"]["securitySchemes"] = TOKENS
        assert app.openapi_schema is not None
        return app.openapi_schema

    app.openapi = openapi  # type: ignore[method-assign]


def _complete(schemas: dict[str, Any]) -> None:
    """Add the schema constraints that type annotations cannot express."""
    for name in (ScoreRequest.__name__, PlanRequest.__name__, RetainRequest.__name__):
        schemas[name]["oneOf"] = [
            {"required": [field], "properties": {field: {"type": "array"}}} for field in ("token_ids", "hashes")
        ]
    for name, schema in schemas.items():
        schema.get("properties", {}).pop("tenant", None)  # an alias of tenant_id
        if schema.get("additionalProperties") is False and name not in STRICT:  # unknown fields are noted, not refused
            del schema["additionalProperties"]
    schemas[EvictRequest.__name__]["oneOf"] = _evict_selectors()


def _evict_selectors() -> list[dict[str, Any]]:
    """Return the JSON schemas of the three valid forms of an eviction request: all blocks, one namespace, or one model
    (optionally restricted to a prompt).
    """
    no, none = {"const": False}, {"type": "null"}
    no_prompt = dict.fromkeys(("token_ids", "hashes", "lora_path", "block_size"), none)
    others = no_prompt | dict.fromkeys(("tenant_id", "lora_name", "cache_salt"), none) | {"model": {"maxLength": 0}}
    prompt_forms: list[dict[str, Any]] = [
        {"properties": no_prompt},
        {"required": ["token_ids"], "properties": {"token_ids": {"type": "array"}, "hashes": none}},
        {"required": ["hashes"], "properties": {"hashes": {"type": "array"}, "token_ids": none}},
    ]
    model = {"model": {"minLength": 1}, "everything": no, "namespace": none}
    return [
        {"required": ["everything"], "properties": others | {"everything": {"const": True}, "namespace": none}},
        {"required": ["namespace"], "properties": others | {"everything": no, "namespace": {"type": "string"}}},
        {"required": ["model"], "properties": model, "anyOf": prompt_forms},
    ]
