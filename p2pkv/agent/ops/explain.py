"""Explains from which sources a prompt's KV blocks would be fetched. Implements ``/v1/plan`` and ``p2pkv explain``.

The fetch plan is computed in the same way as for an engine's request, but no blocks are fetched.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.fetch.plan import IN_ARENA, SHARED_NODE, Plan, PlanLimit, Prefill, Source, source_runs
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.query.coverage import Coverage
from p2pkv.query.kv_groups import PromptKeys, leading, needed_range, usable_tokens
from p2pkv.query.types import PlanPart, PlanResponse, PlanRun, PlanSource
from p2pkv.types import Layout, NodeId, Tier
from p2pkv.wire.limits import KEYS_MAX

LIMIT_TEXTS: Final = {
    PlanLimit.COMPLETE: "every block of the prompt is cached",
    PlanLimit.NO_HOLDER: "no node has the next block",
    PlanLimit.RECOMPUTE: "recomputing the remaining blocks is faster than fetching them",
    PlanLimit.DEADLINE: "the remaining blocks would miss the deadline",
}
"""Human-readable description of each reason why a fetch plan ends where it does.

The descriptions are separate from the enum values, because API clients depend on those values staying unchanged.
"""


def explain(service: CacheService, prompts: Iterable[PromptKeys], *, prefill_ms: float | None) -> list[PlanResponse]:
    """Return the fetch plan for a prompt in each matching cache."""
    return [(_explain if prompt.is_plain else _explain_parts)(service, prompt, prefill_ms) for prompt in prompts]


def _explain(service: CacheService, prompt: PromptKeys, prefill_ms: float | None) -> PlanResponse:
    layout, keys = prompt.lead
    prefill = _prefill(service, layout, prefill_ms)
    sources = _sources(service, layout, keys[: KEYS_MAX * KEY_BYTES])  # the most that an engine requests at once
    planned = service.cost_model.plan(
        source_runs(sources), block_bytes=layout.block_bytes, prefill=prefill, deadline_s=math.inf
    )
    return _response(service, layout, len(keys) // KEY_BYTES, sources, planned, prefill)


def _explain_parts(service: CacheService, prompt: PromptKeys, prefill_ms: float | None) -> PlanResponse:
    """Plan the fetch of the prefix that is usable in all KV cache groups and shards, for this node's shards."""
    groups, coverage = prompt.groups, Coverage(service.holders.index, prompt)
    own = coverage.served_by(SELF_SLOT, service.store.layouts()) or coverage.shards[0]
    lead_at = own[leading([groups[at] for at in own])]
    lead, blocks = groups[lead_at], len(prompt.keys[lead_at]) // KEY_BYTES
    prefill = _prefill(service, lead, prefill_ms)
    limit = min(prompt.limit_tokens, KEYS_MAX * lead.block_tokens)
    sources = {
        at: _sources(service, groups[at], prompt.keys[at][: needed_range(groups[at], limit).stop * KEY_BYTES])
        for at in own
    }
    held = [_readable(service, sources[at]) if at in own else coverage.anywhere[at] for at in range(len(groups))]

    def plan_part(at: int, tokens: int, rate: Prefill | None = None) -> Plan:
        wanted = needed_range(groups[at], tokens)
        return service.cost_model.plan(
            source_runs(sources[at][wanted.start : wanted.stop]),
            block_bytes=groups[at].block_bytes,
            prefill=rate,
            deadline_s=math.inf,
        )

    tokens = cached = usable_tokens(groups, held, limit)
    if prefill is not None and not lead.window_tokens:
        tokens = usable_tokens(groups, held, min(cached, plan_part(lead_at, cached, prefill).stop * lead.block_tokens))
    plans = {at: plan_part(at, tokens) for at in own}
    possible = usable_tokens(groups, [(1 << len(keys) // KEY_BYTES) - 1 for keys in prompt.keys], limit)
    stop, first = tokens // lead.block_tokens, needed_range(lead, tokens).start
    planned = plans[lead_at]._replace(
        runs=[run._replace(positions=run.positions.shift(first)) for run in plans[lead_at].runs],
        stop=stop,
        limit=PlanLimit.RECOMPUTE
        if tokens < cached
        else PlanLimit.NO_HOLDER
        if cached < possible
        else PlanLimit.COMPLETE,
        pull_s=sum(each.pull_s for each in plans.values()),
        rest_s=prefill.of(stop, blocks) if prefill else 0.0,
        without_s=prefill.of(0, blocks) if prefill else math.inf,
    )
    # Blocks beyond the usable prefix are not listed as sources.
    listed = [each if n * lead.block_tokens < coverage.tokens else [] for n, each in enumerate(sources[lead_at])]
    listed += [[]] * (min(blocks, KEYS_MAX) - len(listed))
    response = _response(service, lead, blocks, listed, planned, prefill)
    response.parts = [
        PlanPart(
            namespace=f"{layout.namespace:016x}",
            shard=layout.rank,
            group=layout.group,
            window_tokens=layout.window_tokens,
            cached_tokens=usable_tokens([layout], [held[at]], limit),
            fetch_blocks=sum(len(run.positions) for run in plans[at].runs if run.source.node) if at in own else 0,
        )
        for at, layout in enumerate(groups)
    ]
    if response.why == PlanLimit.NO_HOLDER.value:
        part = min(response.parts, key=lambda each: each.cached_tokens)
        shard = f" of shard {part.shard}" if len(coverage.shards) > 1 else ""
        missing = "a later state checkpoint" if part.window_tokens == 1 else "the next block"
        response.why_text = f"no node has {missing} in KV cache group {part.group}{shard}"
    elif planned.limit is PlanLimit.COMPLETE and stop < blocks <= KEYS_MAX:
        response.why_text = "every block that the engine can load is cached; it must compute the end of the prompt"
    return response


def _prefill(service: CacheService, layout: Layout, prefill_ms: float | None) -> Prefill | None:
    return service.prefill_rates.get(layout.namespace) if prefill_ms is None else Prefill(prefill_ms / 1e3)


def _sources(service: CacheService, layout: Layout, keys: bytes) -> list[list[Source]]:
    own_tiers, holders = service.holders.index.tiers(SELF_SLOT, keys), service.holders.inferred(layout.namespace, keys)
    return [
        [IN_ARENA] if tier == Tier.DRAM else list(remote)
        for run, remote in holders
        for tier in own_tiers[run.start : run.stop]
    ]


def _readable(service: CacheService, sources: Sequence[Sequence[Source]]) -> int:
    """Return a bitmap of the blocks that have a source which the planner would use."""
    usable = {each for each in set().union(*sources) if not each.node or service.fetcher.peers.usable(each.node)}
    return sum(1 << n for n, holders in enumerate(sources) if not usable.isdisjoint(holders))


def _response(
    service: CacheService,
    layout: Layout,
    blocks: int,
    sources: Sequence[Sequence[Source]],
    planned: Plan,
    prefill: Prefill | None,
) -> PlanResponse:
    why, why_text = _stop_reason(planned, blocks, sources, prefill)
    return PlanResponse(
        namespace=f"{layout.namespace:016x}",
        blocks=blocks,
        block_bytes=layout.block_bytes,
        block_tokens=layout.block_tokens,
        stop=planned.stop,
        why=why,
        why_text=why_text,
        pull_ms=planned.pull_s * 1e3,
        rest_ms=None if prefill is None else planned.rest_s * 1e3,
        without_ms=None if prefill is None else planned.without_s * 1e3,
        runs=[
            PlanRun(
                node=_name(service, run.source),
                me=run.source.node == 0,
                tier=run.source.tier.name.lower(),
                first=run.positions[0],
                blocks=len(run.positions),
                ends_ms=run.ends_s * 1e3,
            )
            for run in sorted(planned.runs, key=lambda run: run.positions[0])
        ],
        sources=[
            _source(service, source, count)
            for source, count in Counter(source for each in sources for source in each).most_common()
        ],
    )


def _source(service: CacheService, source: Source, blocks: int) -> PlanSource:
    peers, cost_model = service.fetcher.peers, service.cost_model
    estimated = cost_model.estimate(source)
    age_s = 0.0 if source == IN_ARENA else peers.age_s(source)
    return PlanSource(
        node=_name(service, source),
        tier=source.tier.name.lower(),
        blocks=blocks,
        bytes_per_s=estimated.bytes_per_s,
        first_byte_ms=estimated.first_byte_s * 1e3,
        busy_ms=estimated.busy_s * 1e3,
        setup_ms=estimated.setup_s * 1e3,
        spread=estimated.spread,
        failing=estimated.failing,
        age_s=None if math.isinf(age_s) else age_s,
        answers=_is_usable(service, source),
    )


def _is_usable(service: CacheService, source: Source) -> bool:
    if any(tier.source == source and tier.paused for tier in service.blocks.lower):
        return False
    return source.node == 0 or service.fetcher.peers.usable(source.node)


def _stop_reason(
    planned: Plan, blocks: int, sources: Sequence[Sequence[Source]], prefill: Prefill | None
) -> tuple[str, str]:
    """Return the reason why a fetch plan includes no further KV blocks, as a pair of strings: the stable value for the
    API's ``why`` field, and a human-readable description.
    """
    why, text = planned.limit.value, LIMIT_TEXTS[planned.limit]
    if planned.limit is PlanLimit.NO_HOLDER and planned.stop < len(sources) and sources[planned.stop]:
        why = text = "the holders of the next block are not responding"
    elif planned.limit is PlanLimit.COMPLETE and blocks > len(sources):
        why = text = f"the plan covers the first {len(sources)} blocks; an engine requests the rest in another message"
    elif planned.limit is PlanLimit.COMPLETE and prefill is None:
        why += "; their prefill time is unknown"
        text += "; the prefill rate is unknown, so recomputing was not considered"
    return why, text


def _name(service: CacheService, source: Source) -> str:
    if source.node == SHARED_NODE:
        return "shared"
    return str(NodeId(source.node or service.node))
