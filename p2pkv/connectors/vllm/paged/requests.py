"""Decides what the waiting requests load, and tracks their loads until they run. Runs on vLLM's scheduler thread.

After a request's first failed load, the request may load only blocks that are cached on this node. After a second
failed load, its prefix is recomputed. After a worker has declined a load (:mod:`.shard_fetches`), the request may try
once more with the shorter prefix that the workers have accepted.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from p2pkv.client.tracing import sampled_context
from p2pkv.connectors.link.prefill_rate import OVERHEAD_DEFAULT_S
from p2pkv.connectors.link.verify_reports import is_from_verify
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.direct import PROBE_S
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.paged.internals import allow_second_load
from p2pkv.connectors.vllm.paged.limits import Limits
from p2pkv.connectors.vllm.paged.lookup import Lookups
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load
from p2pkv.connectors.vllm.paged.outcomes import Outcomes
from p2pkv.wire.token_sources import TokenSource

LOAD_S_MIN: Final = PROBE_S + 1.0
"""Minimum timeout for a KV load, in seconds. It leaves time to detect an unresponsive NIXL peer and fall back to
fetching through the agents.
"""
OFFERS_MAX: Final = 500
"""Number of steps for which an idle engine may decline a load before the request tries to recompute instead.

vLLM demands more free pages for a load than for a prefill, and serves no later request meanwhile. An idle step takes
about a millisecond.
"""
YIELD_S: Final = 0.25
"""Maximum time for which a request leaves the free pages to more urgent requests whose lookups are pending."""


@dataclass
class _Attempts:
    """One request's attempts to start and finish a load."""

    failures: int = 0
    has_timed_out: bool = False
    declined_from: int | None = None  # the token position from which the workers have declined to load
    offers: int = 0  # consecutive steps in which an idle engine was offered the load
    yield_until: float | None = None

    @property
    def is_retry(self) -> bool:
        return self.failures > 0 or self.declined_from is not None

    def restrict(self, limits: Limits, have: int) -> Limits:
        """Return the limits of the request's next load, which starts at position ``have``."""
        if self.failures:
            limits = limits._replace(arena_only=True)
        if self.declined_from is not None:
            limits = limits._replace(load_tokens=min(limits.load_tokens, max(0, self.declined_from - have)))
        return limits


class _Loading(NamedTuple):
    request: Any
    first_hash: bytes
    blocks: int
    peer_blocks: int
    tokens: int
    partial_tokens: int  # after the last whole block, which the agent does not count as looked up
    end: int
    prefill_s: float
    sources: Counter[TokenSource]
    timed_out_after: float
    declined_from: int | None = None


class Requests:
    """Tracks the KV loads of the scheduler's waiting requests.

    Every block of a load ends up in one of :attr:`loaded_blocks` and :attr:`lost_blocks`. The caller resets both after
    reading them.
    """

    def __init__(self, pool: SharedPool, options: ConnectorOptions, lookups: Lookups, outcomes: Outcomes) -> None:
        self._pool = pool
        self._options = options
        self._lookups = lookups
        self._outcomes = outcomes
        self._attempts: defaultdict[str, _Attempts] = defaultdict(_Attempts)
        self._loading: dict[str, _Loading] = {}
        self._loaded: dict[str, _Loading] = {}  # the load has ended, and the request is waiting to run
        self._new: list[Load] = []
        self._engine_idle = False
        self._pending_priority = math.inf  # of the most urgent request whose lookup is pending in this step
        self.loaded_blocks: Counter[str] = Counter()
        """Number of loaded blocks on which a request ran, by source."""
        self.lost_blocks: Counter[str] = Counter()
        """Number of blocks that were hits, but were ``missing`` or ``declined`` in the load, or ``evicted`` unused."""

    @property
    def loading(self) -> bool:
        """Whether any KV load is in flight."""
        return bool(self._loading)

    def is_loading(self, name: str) -> bool:
        """Return whether a request has a load in flight."""
        return name in self._loading

    def loadable(self, request: Any, have: int, limits: Limits) -> int | None:
        """Return the number of tokens that a request can load from the cache beyond its first ``have`` tokens.

        Returns None if the request must wait, in which case the caller should retry in the next step.
        """
        self._discard_loaded(request.request_id)  # vLLM repeats a lookup only after it has freed the loaded pages
        attempts = self._attempts[request.request_id]
        tokens: int | None = 0
        limits = attempts.restrict(limits, have)
        if limits.load_tokens and attempts.failures < 2:
            tokens = self._lookups.find(request, have, limits)
        if tokens is None:
            self._pending_priority = min(self._pending_priority, request.priority)
            return None
        if self._yields(request, attempts) or (tokens and self._prefix_is_loading(request, have)):
            return None
        attempts.offers = attempts.offers % OFFERS_MAX + 1 if tokens and self._engine_idle else 0
        return 0 if attempts.offers == OFFERS_MAX else tokens

    def withdraw_offer(self, name: str) -> None:
        """Record that vLLM is not offered what :meth:`loadable` has just returned, and so does not decline it."""
        self._attempts[name].offers = 0

    def awaits_own_lookup(self, request: Any, have: int) -> bool:
        """Return whether a request waits for its first lookup, and will not find its prefix in another's pages."""
        return self._lookups.is_pending(request.request_id) and not self._prefix_is_loading(request, have)

    def allocated(self, request: Any, blocks: Sequence[Sequence[Any]], tokens: int) -> None:
        """Queue the KV load of ``tokens`` tokens into a request's newly allocated GPU pages. ``blocks`` lists the
        allocated pages of each KV cache group.
        """
        name = request.request_id
        is_retry = self._attempts[name].is_retry  # whose lookup is restricted, so the first one explains more
        self._outcomes.on_admitted(name, [] if is_retry else self._lookups.explain(name))
        if (loaded := self._loaded.pop(name, None)) and loaded.blocks:  # the request now runs on its hit
            self._outcomes.on_hit(name, range(loaded.end - loaded.tokens, loaded.end), loaded.sources)
            if not is_from_verify(request):
                prefill_s = loaded.prefill_s if math.isfinite(loaded.prefill_s) else 0.0
                self._pool.record_hit(loaded.tokens - loaded.partial_tokens, prefill_s)
            self.loaded_blocks.update(local=loaded.blocks - loaded.peer_blocks, peer=loaded.peer_blocks)
        if tokens:
            self._queue_load(request, blocks, tokens)
            return
        if self._attempts.pop(name).offers == OFFERS_MAX:
            log.warning("p2pkv: vLLM allocated no pages for a load while it was idle, so the prompt is recomputed")
            unused = self._lookups.result(name)
            self.lost_blocks["missing"] += (unused.end - unused.have) // unused.layouts[0].block_tokens
        self._lookups.discard(name)

    def take_loads(self, *, computes: bool) -> list[Load]:
        """End the scheduler step, and return the KV loads that it queued. ``computes`` is whether it computes any
        token.
        """
        self._engine_idle = not computes and not self._loading
        self._pending_priority = math.inf
        self._lookups.end_step()
        new, self._new = self._new, []
        return new

    def on_declined(self, name: str, position: int) -> None:
        """Record that a worker has declined a request's load from a token position on. Call this before
        :meth:`loaded`.
        """
        load = self._loading.get(name)
        if load is not None and (load.declined_from is None or position < load.declined_from):
            self._loading[name] = load._replace(declined_from=position)

    def loaded(self, ended: Collection[str], failed: Collection[str]) -> None:
        """Record that all workers have finished the KV loads of the requests in ``ended``. ``failed`` lists the
        requests whose load failed. Loads started by other connectors are ignored.
        """
        for name in ended:
            if (load := self._loading.pop(name, None)) is None:
                continue
            self._lookups.discard(name)
            is_declined = load.declined_from is not None
            if is_declined:
                self._outcomes.on_load_declined(name, load.end)
            else:
                self._outcomes.on_load_ended(name, load.end, failed=name in failed)
            if name in failed:
                self.lost_blocks["declined" if is_declined else "missing"] += load.blocks
            self._loaded[name] = load._replace(blocks=0) if name in failed else load
            if (attempts := self._attempts.get(name)) is None:  # the request was aborted
                self._discard_loaded(name)
            elif is_declined:
                attempts.declined_from = load.declined_from if attempts.declined_from is None else 0
                allow_second_load(load.request)
            elif name in failed:
                attempts.has_timed_out = time.monotonic() > load.timed_out_after
                attempts.failures += 1
                if attempts.failures == 1:
                    allow_second_load(load.request)

    def take_loaded(self) -> list[Any]:
        """Return and forget the requests whose loads have ended, but which vLLM has not scheduled since."""
        requests = [load.request for load in self._loaded.values()]
        for request in requests:
            self._discard_loaded(request.request_id)
        return requests

    def finished(self, name: str) -> None:
        """Discard the state of a finished request. An in-flight KV load is not cancelled."""
        self._lookups.discard(name)
        self._attempts.pop(name, None)
        self._discard_loaded(name)

    def _discard_loaded(self, name: str) -> None:
        if load := self._loaded.pop(name, None):
            self.lost_blocks["evicted"] += load.blocks

    def _yields(self, request: Any, attempts: _Attempts) -> bool:
        """Return whether a request must wait, because vLLM has skipped a more urgent one only for its lookup."""
        if request.priority <= self._pending_priority:
            attempts.yield_until = None
            return False
        attempts.yield_until = attempts.yield_until or time.monotonic() + YIELD_S
        return time.monotonic() < attempts.yield_until

    def _prefix_is_loading(self, request: Any, have: int) -> bool:
        """Return whether a request will find its prefix in the pages of another, which is at least as urgent."""
        first = self._first_hash(request, have)
        loads = self._loading.values()
        return any(each.first_hash == first and each.request.priority <= request.priority for each in loads)

    def _first_hash(self, request: Any, have: int) -> bytes:
        block = have // self._pool.layouts[0].hash_block_tokens
        return bytes(request.block_hashes[block]) if block < len(request.block_hashes) else b""

    def _queue_load(self, request: Any, blocks: Sequence[Sequence[Any]], tokens: int) -> None:
        name, groups = request.request_id, []
        lookup = self._lookups.result(name)
        have, end = lookup.have, lookup.have + tokens
        # vLLM would count the tokens of a partial block as loaded, but the lookup has no page that ends there.
        unaligned = end != lookup.end and any(end % layout.block_tokens for layout in lookup.layouts)
        for number, layout in enumerate(lookup.layouts):
            size, group_blocks = layout.block_tokens, blocks[layout.group]
            stop = end // size if unaligned else -(-end // size)
            needed = [at for at in range(have // size, stop) if not group_blocks[at].is_null]
            keys = lookup.keys_to_load(request, number, needed, end)
            groups.append(Blocks(layout, keys, [group_blocks[at].block_id for at in needed]))
        count = sum(len(group.keys) for group in groups)
        peer_blocks = count * self._lookups.tokens_at_peers(name, tokens) // tokens
        first_hash, prefill_s = self._first_hash(request, have), self._lookups.prefill_s(have, end)
        partial_tokens = 0 if lookup.partial is None else end % lookup.search.step
        if unaligned:
            log.warning("p2pkv: vLLM shortened a hit to the middle of a block, so the prompt is recomputed")
            self._attempts[name].failures += 1  # a retry would end in the same way
        # The engine would prefill these requests one after another, so the timeout is the sum of their prefill times.
        prefill_total_s = prefill_s + sum(loading.prefill_s for loading in self._loading.values())
        worthwhile_s = max(LOAD_S_MIN, lookup.prefill_weight * prefill_total_s)
        timeout_s = min(self._options.load_deadline_ms / 1000, worthwhile_s)
        timed_out_after = time.monotonic() + timeout_s / 2  # the agent may give up before the worker's deadline
        sources = lookup.sources(end)
        self._loading[name] = _Loading(
            request, first_hash, count, peer_blocks, tokens, partial_tokens, end, prefill_s, sources, timed_out_after
        )
        trace = sampled_context(request.trace_headers)
        self._new.append(
            Load(
                name,
                groups,
                timeout_s,
                priority=request.priority,
                rejected=unaligned,
                trace=trace,
                start=have,
                recompute_s=lookup.prefill_weight * prefill_s + OVERHEAD_DEFAULT_S,  # declining also takes steps
                has_timed_out=self._attempts[name].has_timed_out,
            )
        )
