"""Has pages saved just before vLLM reuses them, while the node's memory is short. Runs on the scheduler thread.

The *lead* is the head of vLLM's free queue, which is reported to the agent. Its pages are in both GPU and host memory,
so it is small: a few steps for the running requests, plus the *demands* of the next waiting ones. A waiting request is
held until the pages that it would overwrite are saved. A running request never waits. Once the engine is stopping,
all pages expire, so it has no lead and no request waits.

An engine with several shards has one lead. A page counts as saved once all shards that save late have confirmed it.

The agent also names pages that hold nothing that it needs, such as superseded checkpoints. They move to the head
once vLLM runs out of empty pages.

Only hits depend on this module. If vLLM reuses a page too early, the page's generation counter fails its save.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.expiry import SAVE_S_MAX
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.paged.block_pool import PoolWatch
from p2pkv.connectors.vllm.paged.internals import hook_free_queue
from p2pkv.connectors.vllm.paged.lead import Lead
from p2pkv.connectors.vllm.paged.load_queue import LOADS
from p2pkv.connectors.vllm.paged.lookup import keys_of
from p2pkv.connectors.vllm.paged.page_demand import PageDemand

SPARE_SHARE_MAX: Final = 1 / 16
"""The maximum share of all pages for each part of the lead that only shortens the waits of new requests."""
BATCH_FACTOR: Final = 1.25
"""A lead that has become too small grows to this multiple of its minimum, so that each report has many pages."""
DEMANDS_MAX: Final = LOADS
"""Maximum number of waiting requests for which pages expire. No more loads than this could start together."""
DEADLINE_SHARE_MAX: Final = 0.25
"""The share of ``load_deadline_ms`` for which a request may wait for saves."""


@dataclass
class _Demand:
    """What a waiting request needs from the free queue."""

    have: int
    hits: set[int]
    """The pages of its first ``have`` tokens."""
    next_hash: bytes | str
    """Identifies what it lacks. Requests that lack the same block will share their pages."""
    pages: int = 0
    """The number of pages that it is about to allocate."""
    awaited: set[int] = field(default_factory=set)
    """Those of them that are not saved yet."""
    held_until: float | None = None


class LateSaves:
    """Maintains the lead, and decides which waiting requests must wait for saves.

    Args:
        manager: vLLM's ``KVCacheManager``.
        config: vLLM's ``VllmConfig``.
    """

    def __init__(self, manager: Any, config: Any, pool: SharedPool, watch: PoolWatch, load_deadline_ms: int) -> None:
        self._block_pool = manager.block_pool
        self._pool = pool
        self._watch = watch
        self._groups = list({layout.group: layout for layout in pool.layouts}.values())  # all shards use the same pages
        self._has_other_shards = pool.layouts[0].world > 1
        self._step_tokens: int = config.scheduler_config.max_num_batched_tokens
        # vLLM allocates in quick succession for one step per stage, and for one more with asynchronous scheduling.
        self._lead_steps: int = config.parallel_config.pipeline_parallel_size + 1
        self._pages = PageDemand(manager.coordinator.single_type_managers, self._lead_steps)
        self._reserves_prompts = getattr(config.scheduler_config, "scheduler_reserve_full_isl", False)
        self._is_killed_on_stop = getattr(config, "shutdown_timeout", None) == 0
        self._wait_s = min(SAVE_S_MAX, DEADLINE_SHARE_MAX * load_deadline_ms / 1000)
        self._spare_pages_max = math.ceil(SPARE_SHARE_MAX * len(self._block_pool.blocks))
        # Without prefills, the lead covers one full step, so that short turns need not wait.
        self._idle_pages = min(self._pages.to_compute(self._step_tokens), self._spare_pages_max)
        self._lead: Lead | None = None
        self._remove_hooks: Callable[[], None] = lambda: None
        self._demands: dict[str, _Demand] = {}  # by request ID, until the request is admitted
        self._asked: dict[str, _Demand] = {}  # the demands that count in this step
        self._held: dict[str, Any] = {}  # the requests that wait in this step
        self._held_prefill_tokens = 0
        self._has_warned = False

    @property
    def is_active(self) -> bool:
        """Whether pages are being saved late."""
        return self._lead is not None

    @property
    def is_saturated(self) -> bool:
        """Whether so many requests are held in this step that later ones need not be considered."""
        return len(self._held) >= DEMANDS_MAX

    def anticipate(self, request: Any, have: int) -> None:
        """Start the saves for the first waiting request while its lookup is pending. It needs its pages either way."""
        if not self._asked:
            missing_tokens = request.num_tokens - have
            if_loaded = self._pages.to_reach(have, request.num_tokens)
            self._demand(request, have, max(if_loaded, self._pages_to_start(have, 0, missing_tokens)))

    def holds(self, request: Any, have: int, load_tokens: int) -> bool:
        """Return whether a request that has ``have`` tokens, and is ready to load ``load_tokens`` more, must wait."""
        if self._lead is None:
            return False
        missing_tokens = request.num_tokens - have
        if (request.kv_transfer_params or {}).get("do_remote_prefill"):  # another connector loads the whole prompt
            load_tokens = missing_tokens
        demand = self._demand(request, have, self._pages_to_start(have, load_tokens, missing_tokens))
        if not load_tokens and self._held_prefill_tokens >= self._step_tokens:
            del self._asked[request.request_id]  # earlier prefills will fill the next step, so it needs no pages yet
        required_pages = self._pages.to_reach(
            have, request.num_tokens if self._reserves_prompts else have + load_tokens
        )
        if self._held and not self._may_overtake(self._lead, request, demand):
            demand.awaited.clear()
            must_wait = True
        elif required_pages > self._block_pool.get_num_free_blocks():
            must_wait = False  # vLLM refuses it, and then admits no later request
        else:
            must_wait = self._awaits_saves(self._lead, demand)
        if must_wait:
            self._held[request.request_id] = request
            self._held_prefill_tokens += missing_tokens - load_tokens
        else:
            demand.held_until = None
            demand.awaited.clear()
        return must_wait

    def discard(self, name: str) -> None:
        """Drop the demand of a request that was admitted or has ended."""
        self._demands.pop(name, None)
        self._asked.pop(name, None)
        self._held.pop(name, None)

    def on_published(self, pages: Sequence[int]) -> None:
        """Handle newly shared pages. The next step reports those that are in the lead."""
        if self._lead is not None:
            self._lead.on_published(pages)

    def end_step(self, planned: Any, requests: Mapping[str, Any]) -> None:
        """Report the lead's changes, given vLLM's ``SchedulerOutput`` and its unfinished requests by ID."""
        self._follow_agent()
        if self._lead is None:
            return
        running_pages = self._running_pages(planned, requests)
        hits: set[int] = set()
        demanded: dict[bytes | str, int] = {}
        for demand in self._asked.values():
            hits |= demand.hits
            demanded.setdefault(demand.next_hash, demand.pages)
        for demand in self._asked.values():
            hits -= demand.awaited  # an earlier request will overwrite these before a later one can hit them
        demanded_pages = sum(demanded.values())
        extended_pages = demanded_pages + math.ceil(BATCH_FACTOR * running_pages)
        self._lead.add_unneeded(self._block_pool.blocks[page] for page in self._pool.take_unneeded())
        self._lead.advance_unneeded(extended_pages, hits)
        if self._lead.size(hits) < demanded_pages + running_pages:
            self._lead.extend(extended_pages, hits)
        expiring, renewed = self._lead.take_changes(hits)
        if expiring or renewed:
            self._pool.expire(expiring, renewed)
        self._forget_step()

    def _running_pages(self, planned: Any, requests: Mapping[str, Any]) -> int:
        """Return the size of the lead for further steps like this one."""
        ends = {name: requests[name].num_computed_tokens + new for name, new in planned.num_scheduled_tokens.items()}
        tokens_left = {name: requests[name].num_tokens - end for name, end in ends.items()}
        prefills = {name: tokens for name, tokens in tokens_left.items() if tokens > 0}
        pages = self._pages.to_continue(self._lead_steps * planned.total_num_scheduled_tokens, prefills)
        if self._has_other_shards:
            # Their confirmations return behind the steps in flight. A prefill that waited for them would drain those.
            pages += min(pages, self._spare_pages_max)
        return max(self._idle_pages, pages + self._pages.to_decode(ends.values()))

    def _forget_step(self) -> None:
        self._asked.clear()
        self._held.clear()
        self._held_prefill_tokens = 0

    def _follow_agent(self) -> None:
        """Stop or start following the free queue. Both happen if memory was ample for a while since the last step."""
        is_stopping = self._pool.is_stopping
        if self._lead is not None and (is_stopping or not self._pool.is_reporting):
            self._remove_hooks()
            self._lead = None
            self._demands.clear()
            self._forget_step()
        if is_stopping or not self._pool.should_start_reporting:
            return
        if self._lead is None:
            queue = self._block_pool.free_block_queue
            self._lead = Lead(queue)
            self._remove_hooks = hook_free_queue(queue, self._lead)
            if self._is_killed_on_stop:
                log.warning(
                    "p2pkv: host memory is short, so it no longer has a copy of every block in GPU memory. "
                    "Start vLLM with --shutdown-timeout, so that it can copy those blocks when it stops."
                )
        self._lead.report_again()
        self._pool.start_reporting()

    def _pages_to_start(self, have: int, load_tokens: int, missing_tokens: int) -> int:
        """Return the number of pages that a request allocates for its load and its first steps."""
        compute_tokens = min(missing_tokens - load_tokens, self._lead_steps * self._step_tokens)
        return self._pages.to_reach(have, have + load_tokens) + self._pages.to_compute(compute_tokens)

    def _demand(self, request: Any, have: int, pages: int) -> _Demand:
        """Record that a request is about to allocate ``pages`` pages."""
        name = request.request_id
        demand = self._demands.get(name)
        if demand is None or demand.have != have:
            next_block = have // self._groups[0].hash_block_tokens
            next_hash = request.block_hashes[next_block] if next_block < len(request.block_hashes) else name
            held_until = None if demand is None else demand.held_until
            demand = _Demand(have, self._hits(request, have), next_hash, held_until=held_until)
            self._demands[name] = demand
        demand.pages = pages
        self._asked[name] = demand
        return demand

    def _hits(self, request: Any, have: int) -> set[int]:
        """Return the pages that hold a request's first ``have`` tokens."""
        pages = set()
        for layout in self._groups:
            groups = [layout.group]
            for key in keys_of(request, layout, self._pages.blocks_to_resume(layout.group, have)):
                blocks = self._block_pool.get_cached_block(key, groups)
                if blocks:
                    pages.add(blocks[0].block_id)
        return pages

    def _may_overtake(self, lead: Lead, request: Any, demand: _Demand) -> bool:
        """Return whether a request is so small that it leaves the held ones their pages and their next step."""
        is_small = request.num_tokens - demand.have <= self._step_tokens
        is_as_urgent = all(request.priority <= held.priority for held in self._held.values())
        all_pages = sum(self._pages.to_reach(0, waiting.num_tokens) for waiting in (request, *self._held.values()))
        if not (is_small and is_as_urgent and all_pages <= self._block_pool.get_num_free_blocks()):
            return False
        overwritten = lead.first(demand.pages, demand.hits)
        return all(overwritten.isdisjoint(self._demands[name].hits) for name in self._held)

    def _awaits_saves(self, lead: Lead, demand: _Demand) -> bool:
        """Return whether a demand would overwrite pages that will soon be saved."""
        if self._pool.connection is None or not self._pool.is_reporting:
            return False
        agent_keeps_up = self._pool.poll_saves()
        demand.awaited = self._unsaved(lead, demand.awaited)
        if not demand.awaited:  # other requests may have taken the saved pages meanwhile
            demand.awaited = self._unsaved(lead, lead.first(demand.pages, demand.hits))
        if not demand.awaited:
            return False
        now = time.monotonic()
        if demand.held_until is None:
            demand.held_until = now + self._wait_s
        if agent_keeps_up and now < demand.held_until:
            return True
        if not self._has_warned:
            self._has_warned = True
            log.warning("p2pkv: the agent does not save GPU pages in time, so vLLM overwrites some cached blocks")
        return False

    def _unsaved(self, lead: Lead, pages: set[int]) -> set[int]:
        """Return those of ``pages`` that are yet to be published, reported or confirmed."""
        blocks = self._block_pool.blocks
        unpublished = {page for page in self._watch.unwritten(pages) if not blocks[page].ref_cnt}
        unreported = self._pool.published(lead.unreported.keys() & pages)
        return unpublished | unreported | self._pool.unconfirmed(pages)
