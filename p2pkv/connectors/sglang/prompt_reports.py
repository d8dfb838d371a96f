"""Reports each prompt of an SGLang scheduler to the agent, by the source of its KV (``docs/hit-rate.md``).

The figures are those of the response's ``cached_tokens``. SGLang does not pass them to a connector, so its scheduler
is patched. They affect monitoring only, so a failure is a warning.
"""

from __future__ import annotations

import functools
import sys
import time
import weakref
from collections import Counter
from typing import Any, Final

from sglang.srt.constants import HEALTH_CHECK_RID_PREFIX

from p2pkv.client import AgentClient
from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.link.saved_reports import SavedReports
from p2pkv.connectors.link.store import Store, log
from p2pkv.connectors.link.verify_reports import is_from_verify
from p2pkv.wire.token_sources import TokenSource

PACE_TOKENS: Final = 256
"""The unit in which the prefill rate is measured. A shorter batch mostly measures the fixed cost of a step."""


def prompt_sources(request: Any, *, has_host_pool: bool) -> Counter[TokenSource]:
    """Return a prompt's tokens by source. Without HiCache's host pool, SGLang counts the linker's hits as host hits."""
    prompt_tokens = len(request.origin_input_ids)
    cached_tokens = min(max(0, request.cached_tokens), prompt_tokens)
    sources = Counter({TokenSource.COMPUTED: prompt_tokens - cached_tokens})
    sources[TokenSource.ANY_TIER] = min(request.cached_tokens_storage, cached_tokens)
    host_tokens = min(request.cached_tokens_host, cached_tokens - sources[TokenSource.ANY_TIER])
    sources[TokenSource.OTHER if has_host_pool else TokenSource.ANY_TIER] += host_tokens
    sources[TokenSource.ENGINE] = prompt_tokens - sources.total()
    return +sources


class PromptCounter:
    """Counts each prompt once, when its prefill ends, and measures the prefill rate. Runs on the scheduler's thread."""

    def __init__(self, client: AgentClient, reports: SavedReports) -> None:
        self._client = client
        self._reports = reports
        self._pace = PrefillPace()
        self._counted: weakref.WeakSet[Any] = weakref.WeakSet()  # a retracted request is prefilled again
        self._previous_end_at = 0.0

    def on_batch(self, batch: Any, now: float, *, has_host_pool: bool) -> None:
        """Count the prompts that a finished batch completes. Never blocks."""
        began_at = max(batch.launch_ts or now, self._previous_end_at)  # SGLang launches a batch behind the previous one
        self._previous_end_at = now
        if not batch.forward_mode.is_extend():
            return
        chunks = list(zip(batch.prefix_lens or (), batch.extend_lens or (), strict=False))
        self._sample_pace(chunks, now - began_at)
        for request, (start, tokens) in zip(batch.reqs, chunks, strict=False):
            is_prefilled_here = request._cache_breakdown_computed  # a decoder's prompts count at their prefiller
            is_complete = is_prefilled_here and start + tokens >= len(request.origin_input_ids)
            is_test = request.rid.startswith(HEALTH_CHECK_RID_PREFIX) or is_from_verify(request)
            if is_complete and not is_test and request not in self._counted:
                self._counted.add(request)
                self._add(prompt_sources(request, has_host_pool=has_host_pool))
        connection = self._client.live
        if connection is not None:
            connection.pump()  # without lookups, no other thread reads the answers to earlier reports
        self._reports.send()

    def _sample_pace(self, chunks: list[tuple[int, int]], seconds: float) -> None:
        """Add a batch to the prefill rate. Each chunk is a pair of its first position and its length."""
        batch_tokens = sum(tokens for _, tokens in chunks)
        if batch_tokens < PACE_TOKENS or seconds <= 0:
            return
        mean_position = sum((start + tokens / 2) * tokens for start, tokens in chunks) / batch_tokens
        units = batch_tokens / PACE_TOKENS
        self._pace.sample(mean_position / PACE_TOKENS, seconds / units, units)

    def _add(self, sources: Counter[TokenSource]) -> None:
        self._reports.add_prompt(sources)
        saved_tokens = sources[TokenSource.ANY_TIER]
        if not saved_tokens:
            return
        own_tokens = sources[TokenSource.ENGINE] + sources[TokenSource.OTHER]
        middle_unit = (own_tokens + saved_tokens // 2) // PACE_TOKENS
        self._reports.add(saved_tokens, self._pace.seconds(middle_unit, 1) * saved_tokens / PACE_TOKENS)


_counters: weakref.WeakKeyDictionary[Store, PromptCounter] = weakref.WeakKeyDictionary()
"""The counter of this process, which has one scheduler, by the store through which it reports."""


def report_prompts(store: Store, *, is_first_rank: bool) -> None:
    """Make this process's scheduler, if it has one, report through a store.

    Only the first of the ranks that serve a request counts it. The others merely tell their agents that it does.
    """
    scheduler = getattr(sys.modules.get("sglang.srt.managers.scheduler"), "Scheduler", None)
    if not hasattr(scheduler, "process_batch_result"):
        return
    reports = store.start_reports()
    if is_first_rank:
        _hook(scheduler)
        _counters.clear()
        _counters[store] = PromptCounter(store.client, reports)


@functools.cache
def _hook(scheduler: Any) -> None:
    process = scheduler.process_batch_result

    @functools.wraps(process)
    def process_and_count(self: Any, batch: Any, *arguments: Any, **named: Any) -> Any:
        result = process(self, batch, *arguments, **named)
        try:
            for counter in _counters.values():
                counter.on_batch(batch, time.monotonic(), has_host_pool=self.enable_hierarchical_cache)
        except Exception as error:  # it would end the scheduler's process
            _counters.clear()
            log.warning("p2pkv: SGLang's scheduler has changed, so the hit rate omits its prompts: %r", error)
        return result

    scheduler.process_batch_result = process_and_count
