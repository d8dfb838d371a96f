"""Operator routes: drain, evict, retain, record and support. All but ``GET /v1/drain`` require a token."""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec
from fastapi import FastAPI, Query, Request
from fastapi.responses import Response

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.http.access import Access
from p2pkv.agent.http.auth import DRAIN, EVICT, RECORD, RETAIN, SUPPORT
from p2pkv.agent.http.errors import HttpError
from p2pkv.agent.http.openapi import route_schema
from p2pkv.agent.http.query_routes import QueryReader
from p2pkv.agent.http.status_routes import as_json
from p2pkv.agent.ops.bundle import Operations
from p2pkv.agent.ops.evict import OperatorEviction
from p2pkv.agent.ops.retain import held_leases, retain_prompt
from p2pkv.agent.ops.types import (
    DrainRequest,
    DrainState,
    Evicted,
    EvictRequest,
    HeldLeases,
    Recorded,
    RecordRequest,
    ReleaseRequest,
    ReleaseResponse,
    RetainRequest,
    RetainResponse,
    SupportResponse,
)
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.monitor.findings import abbreviate
from p2pkv.store.shared.urls import without_password
from p2pkv.types import DEFAULT_TENANT, Layout
from p2pkv.wire.eviction import PROMPT_BLOCKS_MAX, ROWS_MAX, MissingNode, Selection

log = logging.getLogger(__name__)

SECURITY: Final[list[dict[str, list[str]]]] = [{"token": []}]
EVICT_WAIT_S: Final = 60.0
"""Maximum time in seconds that a response waits for a cell-wide eviction. It is below the limit of a request."""
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def add_admin(app: FastAPI, plane: DataPlane, ops: Operations, queries: QueryReader, access: Access) -> None:
    """Register the operator routes."""

    @app.get("/v1/drain", summary="Get the progress of this node's drain.", **route_schema(DrainState))
    async def drained() -> Response:
        return as_json(ops.drain.progress())

    @app.post("/v1/drain", summary="Drain this node before it is stopped, or undo a drain.",
              **protected_route(DrainState, DrainRequest))  # fmt: skip
    async def drain(request: Request) -> Response:
        user = await access.admit(request, DRAIN)
        body = await _read_strict(queries, request, DrainRequest)
        log.info("%s requested %s", user, "to undo the drain" if body.undo else "a drain")
        return as_json(ops.drain.apply(body))

    @app.post(
        "/v1/evict",
        summary="Evict blocks from this node or from the cell, or count them.",
        **protected_route(Evicted, EvictRequest),
    )
    async def evict(request: Request) -> Response:
        user = await access.admit(request, EVICT)
        body = await _read_strict(queries, request, EvictRequest)
        selection, notes, unsearched = _selection(body), list[str](), list[MissingNode]()
        if body.tenant_id and not body.model and "model" in _FIELDS.decode(await request.body()):
            raise HttpError(400, "cannot evict: model is empty", hint="Omit it to evict all of the tenant's models.")
        until = time.monotonic() + EVICT_WAIT_S
        eviction = OperatorEviction(plane, dry_run=body.dry_run)
        await eviction.find_layouts(with_shared=not body.cell)
        if body.token_ids is not None or body.hashes is not None:
            stored = list[Layout]()
            if body.cell:
                stored, unsearched = await ops.evictions.find_layouts(selection.tenant or "", user, EVICT_WAIT_S)
            selection, notes = await _select_prompt(queries, request, eviction, stored, unsearched)
        elif body.everything and not body.cell:
            await eviction.spare_unused()
        elif not body.everything and not eviction.namespaces(selection):
            eviction.raise_if_failed()  # the cache may be in the storage that could not be listed
            if not body.cell:
                raise _no_match(eviction.layouts, body)
            notes.append(_no_match(eviction.layouts, body).message)
        if body.cell:
            return as_json(
                await _evict_from_cell(ops, selection, body, user, unsearched=unsearched, until=until), notes=notes
            )
        await eviction.evict_with_engines(selection)
        evicted = eviction.result()
        if evicted.spared:  # older commands show only notes
            notes.append(f"caches that this node does not use were skipped: {abbreviate(evicted.spared)}")
        if not body.dry_run:
            log.info("%s evicted %d blocks, %d bytes", user, evicted.blocks, evicted.size)
        return as_json(evicted, notes=notes + eviction.notes)

    @app.get("/v1/evict", summary="Wait up to a minute for a cell-wide eviction.",
             **protected_route(Evicted, None, 400))  # fmt: skip
    async def eviction_result(request: Request, job: Annotated[str, Query(max_length=16)] = "") -> Response:
        await access.admit(request, EVICT)
        return as_json(await ops.evictions.result(job, EVICT_WAIT_S))

    @app.post("/v1/retain", summary="Keep a prompt in the cell for a time.",
              **protected_route(RetainResponse, RetainRequest))  # fmt: skip
    async def retain(request: Request) -> Response:
        await access.admit(request, RETAIN)
        await _read_strict(queries, request, RetainRequest)
        body, _, prompts, notes = await queries.resolve(request, RetainRequest)
        if not prompts:
            raise HttpError(400, "; ".join(notes), hint="Nothing was retained. /v1/blocks lists all caches.")
        lease_id, ttl_ms = body.lease_id or secrets.token_hex(16), math.ceil(body.ttl_s * 1000)
        return as_json(await retain_prompt(plane, prompts, lease_id, ttl_ms), notes=notes)

    @app.post("/v1/release", summary="End a retention lease on all nodes.",
              **protected_route(ReleaseResponse, ReleaseRequest))  # fmt: skip
    async def release(request: Request) -> Response:
        await access.admit(request, RETAIN)
        body = await _read_strict(queries, request, ReleaseRequest)
        tenant = "" if body.tenant_id in (None, DEFAULT_TENANT) else body.tenant_id
        ended = await plane.retention.release(tenant, body.lease_id)
        return as_json(ReleaseResponse(ended.blocks, ended.unreachable))

    @app.get("/v1/retention", summary="List the retention leases of this node.", **protected_route(HeldLeases))
    async def retention(request: Request) -> Response:
        await access.admit(request, RETAIN)
        return as_json(held_leases(plane))

    @app.post(
        "/v1/record", summary="Record engines' lookups as block hashes.", **protected_route(Recorded, RecordRequest)
    )
    async def record(request: Request) -> Response:
        user = await access.admit(request, RECORD)
        body = await _read_strict(queries, request, RecordRequest)
        if not body.recording:
            log.info("%s started a trace recording", user)
        return as_json(ops.recordings.fetch(body))

    @app.get("/v1/support", summary="Get this agent's settings and recent log.", **protected_route(SupportResponse))
    async def support(request: Request) -> Response:
        await access.admit(request, SUPPORT)
        settings = msgspec.to_builtins(plane.config)
        settings["shared"]["url"] = without_password(plane.config.shared.url)
        return as_json(SupportResponse(settings, ops.recent_log.lines()))


def protected_route(response_type: Any, body: Any = None, *error_statuses: int) -> dict[str, Any]:
    """Return the OpenAPI arguments of a route that requires a token (see :func:`.openapi.route_schema`)."""
    route = route_schema(response_type, body, 401, 403, *error_statuses)
    route.setdefault("openapi_extra", {})["security"] = SECURITY
    return route


def _tenants(layouts: Iterable[Layout], model: str) -> set[str]:
    """Return the tenants that have a KV cache for ``model``."""
    return {layout.tenant or DEFAULT_TENANT for layout in layouts if layout.model == model}


def _selection(body: EvictRequest) -> Selection:
    """Return the caches that an eviction request selects.

    Raises:
        HttpError: the selection is missing or ambiguous.
    """
    one_prompt = body.token_ids is not None or body.hashes is not None
    if (
        [body.everything, body.namespace is not None, bool(body.model or body.tenant_id)].count(True) != 1
        or ("" in (body.tenant_id, body.lora_name, body.cache_salt) and not body.model)
        or ((one_prompt or body.lora_name or body.cache_salt) and not body.model)
        or ((body.lora_path or body.block_size) and not one_prompt)
    ):
        hint = "Give everything, namespace, or model and/or tenant_id. With model, token_ids or hashes pick a prompt."
        raise HttpError(400, "cannot evict: the selection of blocks is missing or ambiguous", hint=hint)
    if body.everything or body.namespace is not None:
        return Selection(namespace=None if body.namespace is None else int(body.namespace, 16))
    tenant = "" if body.tenant_id == DEFAULT_TENANT else body.tenant_id
    return Selection(tenant, body.model or None, body.lora_name, body.cache_salt)


async def _select_prompt(
    queries: QueryReader,
    request: Request,
    eviction: OperatorEviction,
    stored: Sequence[Layout],
    unsearched: Sequence[MissingNode],
) -> tuple[Selection, list[str]]:
    """Return a prompt's blocks in the advertised and the ``stored`` caches, and notes. Raise HttpError without any."""
    body, _, prompts, notes = await queries.resolve(request, EvictRequest, stored)
    if others := sorted(_tenants(eviction.layouts, body.model) - {body.tenant_id or DEFAULT_TENANT}):
        notes.append(f"caches of other tenants were skipped: {', '.join(others)}")
    if not prompts:
        if unsearched:
            notes.append(f"these nodes may have it: {abbreviate([each.address for each in unsearched])}")
        hint = "/v1/blocks lists all caches." if body.cell else "--cell also searches the caches that no node uses."
        raise HttpError(400, "; ".join(notes), hint=f"Nothing was evicted. {hint}")
    parts = dict.fromkeys(part for prompt in prompts for part in prompt.cached())
    if not body.cell:
        everywhere = (await queries.resolve(request, EvictRequest, eviction.layouts)).prompts
        await eviction.spare_prompt({part for prompt in everywhere for part in prompt.cached()} - parts.keys())
    return Selection(prompt=list(parts)), notes


def _no_match(layouts: Sequence[Layout], body: EvictRequest) -> InvalidArgument:
    """Return the error that explains why an eviction request selects none of these caches."""
    if body.namespace is not None:
        return InvalidArgument(f"this node has no namespace {body.namespace}", hint="/v1/blocks lists its namespaces.")
    tenant = DEFAULT_TENANT if body.tenant_id == "" else body.tenant_id
    if not body.model:
        known = abbreviate(sorted({layout.tenant or DEFAULT_TENANT for layout in layouts}))
        return InvalidArgument(f"this node has no cache of tenant {tenant!r}", hint=f"Tenants: {known or 'none yet'}.")
    if not (tenants := _tenants(layouts, body.model)):
        known = abbreviate(sorted({layout.model for layout in layouts}))
        return InvalidArgument(f"this node has no cache of {body.model!r}", hint=f"Models: {known or 'none yet'}.")
    if tenant not in (None, *tenants):
        hint = f"Tenants with a cache of this model: {abbreviate(sorted(tenants))}."
        return InvalidArgument(f"this node has no cache of {body.model!r} for tenant {tenant!r}", hint=hint)
    hint = "Select prompts with token_ids or hashes, or omit the adapter and salt to evict the whole model."
    return InvalidArgument("cannot evict by adapter or salt: no namespace holds only those blocks", hint=hint)


async def _evict_from_cell(
    ops: Operations,
    selection: Selection,
    body: EvictRequest,
    user: str,
    *,
    unsearched: Sequence[MissingNode],
    until: float,
) -> Evicted:
    """Start a cell-wide eviction. Unless it runs in the background, raise Busy if it does not complete in time."""
    if sum(len(keys) for _, keys in selection.prompt or ()) > PROMPT_BLOCKS_MAX * KEY_BYTES:
        raise InvalidArgument(f"the prompt has more than {PROMPT_BLOCKS_MAX} blocks", hint="Evict its model.")
    if len(selection.prompt or ()) > ROWS_MAX:
        raise InvalidArgument(f"the prompt may be in more than {ROWS_MAX} caches", hint="Evict its model.")
    job = ops.evictions.start(selection, user, dry_run=body.dry_run, unsearched=unsearched)
    evicted = await ops.evictions.result(job, 0 if body.background else max(0, until - time.monotonic()))
    if body.background or evicted.state == "complete":
        return evicted
    nodes = abbreviate([f"{each.node} at {each.address} ({each.reason})" for each in evicted.unconfirmed])
    problem = f"these nodes did not confirm the eviction: {nodes}" if nodes else "the eviction is still running"
    raise Busy(problem, hint=f"GET /v1/evict?job={job} has the full result.")


async def _read_strict(queries: QueryReader, request: Request, kind: type[Any]) -> Any:
    """Decode the body of an operator request, rejecting unknown fields.

    Ignoring a misspelled field could make the request affect more data than intended.

    Raises:
        HttpError: the body does not match its schema, or has unknown fields.
    """
    body, _, notes = await queries.read(request, kind)
    if notes:
        raise HttpError(422, "; ".join(notes).replace(" ignored", ""), hint="See /openapi.json. Nothing was done.")
    return body
