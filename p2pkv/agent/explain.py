"""Why a prompt would be pulled from where, and how far: the plan of ``/v1/plan`` and ``p2pkv explain``, in words and
figures. The same plan that is made for engines; nothing is pulled for it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Protocol

from p2pkv.agent.blocks import SELF_SLOT
from p2pkv.agent.holders import HERE
from p2pkv.agent.http_types import PlanAnswer, PlanRun, PlanSource
from p2pkv.agent.prompts import Prompt
from p2pkv.agent.service import CacheService
from p2pkv.agent.sources import Sources
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.transport.plan import SHARED_NODE, Limit, Plan, Prefill, Source
from p2pkv.types import Layout, NodeId
from p2pkv.wire.limits import KEYS_MAX


class Planner(Protocol):
    """Who plans for this node's engines, and what is known of the sources."""

    node: int
    index: PrefixIndex
    service: CacheService
    sources: Sources


def explain(planner: Planner, prompts: Iterable[Prompt], *, prefill_ms: float | None) -> list[PlanAnswer]:
    """One plan for each cache that a prompt can be in here: of the leading group."""
    return [_explain(planner, *prompt.lead, prefill_ms) for prompt in prompts]


def _explain(planner: Planner, layout: Layout, keys: bytes, prefill_ms: float | None) -> PlanAnswer:
    service = planner.service
    prefill = service.paces.get(layout.namespace) if prefill_ms is None else Prefill(prefill_ms / 1e3)
    planned_keys = keys[: KEYS_MAX * KEY_BYTES]  # as many as an engine asks for in one message
    here = planner.index.presence(planned_keys).get(SELF_SLOT, 0)
    holders = service.holders.of(planned_keys)
    sources = [[HERE] if here >> i & 1 else there for i, there in enumerate(holders)]
    planned = service.cost_model.plan(sources, block_bytes=layout.block_bytes, prefill=prefill, deadline_s=math.inf)
    blocks = len(keys) // KEY_BYTES
    return PlanAnswer(
        namespace=f"{layout.namespace:016x}",
        blocks=blocks,
        block_bytes=layout.block_bytes,
        block_tokens=layout.block_tokens,
        stop=planned.stop,
        why=_why(planned, blocks, sources, prefill),
        pull_ms=planned.pull_s * 1e3,
        rest_ms=None if prefill is None else planned.rest_s * 1e3,
        without_ms=None if prefill is None else planned.without_s * 1e3,
        runs=[
            PlanRun(
                node=_name(planner, run.source),
                me=run.source.node == 0,
                tier=run.source.tier.name.lower(),
                first=run.positions[0],
                blocks=len(run.positions),
                ends_ms=run.ends_s * 1e3,
            )
            for run in sorted(planned.runs, key=lambda run: run.positions[0])
        ],
        sources=[
            _source(planner, source, count)
            for source, count in Counter(source for each in sources for source in each).most_common()
        ],
    )


def _source(planner: Planner, source: Source, blocks: int) -> PlanSource:
    peers, cost_model = planner.sources.peers, planner.service.cost_model
    known = cost_model.estimate(source)
    age_s = 0.0 if source == HERE else peers.age_s(source)
    return PlanSource(
        node=_name(planner, source),
        tier=source.tier.name.lower(),
        blocks=blocks,
        bytes_per_s=known.bytes_per_s,
        first_byte_ms=known.first_byte_s * 1e3,
        busy_ms=known.busy_s * 1e3,
        setup_ms=known.setup_s * 1e3,
        spread=known.spread,
        failing=known.failing,
        age_s=None if math.isinf(age_s) else age_s,
        answers=source.node == 0 or peers.usable(source.node),
    )


def _why(planned: Plan, blocks: int, sources: Sequence[Sequence[Source]], prefill: Prefill | None) -> str:
    if planned.limit is Limit.NOBODY and planned.stop < len(sources) and sources[planned.stop]:
        return "who has the next block does not answer now"
    if planned.limit is Limit.COMPLETE and blocks > len(sources):
        return f"the first {len(sources)} blocks are in it; an engine asks for the rest in another message"
    if planned.limit is Limit.COMPLETE and prefill is None:
        return "all blocks are in it; what computing them would take is not known"
    return planned.limit.value


def _name(planner: Planner, source: Source) -> str:
    if source.node == SHARED_NODE:
        return "shared"
    return str(NodeId(source.node or planner.node))
