"""Routes for operators: how a drain goes, for everybody; and what changes the node's state, for those with a token."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from logging import WARNING
from typing import Any, Final, Protocol

import msgspec
from fastapi import FastAPI, Request
from fastapi.responses import Response

from p2pkv.agent.admin_types import (
    DrainState,
    DrainWish,
    Evicted,
    EvictWish,
    Recorded,
    RecordWish,
    SupportAnswer,
)
from p2pkv.agent.drain import Drain
from p2pkv.agent.engine_tenants import DEFAULT
from p2pkv.agent.evict import Evictable, evict_namespaces, evict_prompts
from p2pkv.agent.findings import few
from p2pkv.agent.http_questions import Questions
from p2pkv.agent.http_refusals import Refused
from p2pkv.agent.http_schema import described
from p2pkv.agent.http_status import Told, add_status, as_json
from p2pkv.agent.recent_log import RecentLog
from p2pkv.agent.recordings import Recordings
from p2pkv.agent.tokens import DRAIN, EVICT, RECORD, SUPPORT, NotAllowed, Tokens
from p2pkv.config import Config
from p2pkv.errors import InvalidArgument
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.store.shared.urls import without_password
from p2pkv.types import Layout

log = logging.getLogger(__name__)

SECURITY: Final[list[dict[str, list[str]]]] = [{"token": []}]


class Administered(Evictable, Told, Protocol):
    """What these routes need of an agent."""

    config: Config
    drain: Drain
    recent_log: RecentLog
    recordings: Recordings


def add_admin(app: FastAPI, agent: Administered, questions: Questions) -> None:
    """Add the routes.

    Raises:
        ConfigError: the token file is not good.
    """
    tokens, refusals = Tokens(agent.config.http.tokens), LimitedLog()
    add_status(app, agent)

    def admit(request: Request, right: str) -> str:
        """Before anything of the body is read."""
        try:
            return tokens.admit(request.headers.get("authorization", ""), right)
        except NotAllowed as error:
            host = request.client.host if request.client else "?"
            refusals.say(
                "refused", host, f"{host} may not {request.method} {request.url.path}: {error.message}", WARNING
            )
            raise Refused(403 if error.known else 401, error.message, hint=error.hint) from None

    @app.get("/v1/drain", summary="How far a drain of this node is.", **described(DrainState))
    async def drained() -> Response:
        return as_json(agent.drain.told())

    @app.post("/v1/drain", summary="Make this node ready to be stopped, or undo that.",
              **guarded(DrainState, DrainWish))  # fmt: skip
    async def drain(request: Request) -> Response:
        who = admit(request, DRAIN)
        wish = await read(questions, request, DrainWish)
        log.info("%s asks for %s", who, "the end of a drain" if wish.undo else "a drain")
        return as_json(agent.drain.wish(wish))

    @app.post("/v1/evict", summary="Drop blocks of this node, or count them.", **guarded(Evicted, EvictWish))
    async def evict(request: Request) -> Response:
        who = admit(request, EVICT)
        wish = await read(questions, request, EvictWish)
        notes = list[str]()
        one_prompt = wish.token_ids is not None or wish.hashes is not None
        if (
            [wish.everything, wish.namespace is not None, bool(wish.model)].count(True) != 1
            or ((one_prompt or wish.tenant_id or wish.lora_name or wish.cache_salt) and not wish.model)
            or ((wish.lora_path or wish.block_size) and not one_prompt)
        ):
            hint = "Give one of everything, namespace and model; with model, token_ids or hashes name one prompt."
            raise Refused(400, "what is to be evicted is not clear", hint=hint)
        layouts = agent.blocks.store.layouts()
        if one_prompt:
            _, _, prompts, notes = await questions.ask(request, EvictWish)
            if others := sorted(_tenants(layouts, wish.model) - {wish.tenant_id or DEFAULT}):
                notes.append(f"caches of other tenants are left out: {', '.join(others)}")
            if not prompts:
                raise Refused(400, "; ".join(notes), hint="Nothing was evicted. /v1/blocks names all caches.")
            evicted = await evict_prompts(agent, prompts, dry_run=wish.dry_run)
        else:
            evicted = await evict_namespaces(agent, _meant(layouts, wish), dry_run=wish.dry_run)
        if not wish.dry_run:
            log.info("%s has evicted %d blocks, %d bytes", who, evicted.blocks, evicted.size)
        return as_json(evicted, notes=notes)

    @app.post("/v1/record", summary="Record what engines ask for, by hashes.", **guarded(Recorded, RecordWish))
    async def record(request: Request) -> Response:
        who = admit(request, RECORD)
        wish = await read(questions, request, RecordWish)
        if not wish.recording:
            log.info("%s records what engines ask for", who)
        return as_json(agent.recordings.fetch(wish))

    @app.get("/v1/support", summary="This agent's settings, and the end of its log.", **guarded(SupportAnswer))
    async def support(request: Request) -> Response:
        admit(request, SUPPORT)
        settings = msgspec.to_builtins(agent.config)
        settings["shared"]["url"] = without_password(agent.config.shared.url)
        return as_json(SupportAnswer(settings, agent.recent_log.lines()))


def guarded(shape: Any, body: Any = None) -> dict[str, Any]:
    """For a route that takes a token: see :func:`~p2pkv.agent.http_schema.described`."""
    route = described(shape, body, 401, 403)
    route.setdefault("openapi_extra", {})["security"] = SECURITY
    return route


def _tenants(layouts: Iterable[Layout], model: str) -> set[str]:
    """Those that have caches of a model here."""
    return {layout.tenant or DEFAULT for layout in layouts if layout.model == model}


def _meant(layouts: Sequence[Layout], wish: EvictWish) -> list[int]:
    """The namespaces all of whose blocks are to go.

    Raises:
        InvalidArgument: there are none.
    """
    if wish.everything:
        return [layout.namespace for layout in layouts]
    if wish.namespace is not None:
        if found := [each.namespace for each in layouts if f"{each.namespace:016x}" == wish.namespace]:
            return found
        raise InvalidArgument(f"this node has no namespace {wish.namespace}", hint="/v1/blocks names all that it has.")
    if not (tenants := _tenants(layouts, wish.model)):
        models = sorted({layout.model for layout in layouts})
        raise InvalidArgument(f"this node has no cache of {wish.model!r}", hint=f"It has: {few(models) or 'none yet'}.")
    tenant = DEFAULT if wish.tenant_id == "" else wish.tenant_id
    if tenant not in (None, *tenants):
        hint = f"There are caches of it of: {few(sorted(tenants))}."
        raise InvalidArgument(f"this node has no cache of {wish.model!r} of tenant {tenant!r}", hint=hint)
    named = (wish.lora_name, "lora"), (wish.cache_salt, "cache_salt")
    found = [
        layout.namespace
        for layout in layouts
        if layout.model == wish.model
        and tenant in (None, layout.tenant or DEFAULT)
        and all(asked is None or asked == getattr(layout, field) != "" for asked, field in named)
    ]
    if not found:
        hint = "Name prompts (token_ids or hashes), or leave adapter and salt out, which drops all of the model."
        raise InvalidArgument("no cache here is of this adapter and salt alone", hint=hint)
    return found


async def read(questions: Questions, request: Request, kind: type[Any]) -> Any:
    """A wish. What is not understood is refused: the rest of it may be more than was meant.

    Raises:
        Refused: the body is not what its schema says, or has more.
    """
    body, _, notes = await questions.read(request, kind)
    if notes:
        raise Refused(422, "; ".join(notes).replace(" and ignored", ""), hint="See /openapi.json. Nothing was done.")
    return body
