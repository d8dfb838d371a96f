"""Gives a cause to each prompt token that vLLM computes. Runs on the scheduler thread, and performs no I/O.

Tokens are counted when vLLM schedules them, so an aborted request counts only what it computed. A prefill chunk takes a
constant number of Python operations, and a decoding request takes none.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Any

from p2pkv.connectors.link.verify_reports import is_from_verify
from p2pkv.connectors.pages.prefill_report import PrefillReport
from p2pkv.connectors.vllm.common.prompt_sources import is_prefilled_remotely, prompt_sources
from p2pkv.connectors.vllm.paged.findings import Absent, Span
from p2pkv.connectors.vllm.paged.lookup import keys_of
from p2pkv.wire.causes import Cause
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import TokenSource


@dataclass(slots=True)
class _Outcome:
    """The causes and the progress of one request's prefill. All numbers are token positions."""

    request: Any
    prefilled_remotely: bool  # then the prefill engine has counted the prompt
    spans: Sequence[Span] = ()
    hit: range = range(0)  # the loaded tokens with which vLLM admitted the request
    hit_sources: Mapping[TokenSource, int] = field(default_factory=dict)
    unsent_sources: Counter[TokenSource] | None = None  # of the whole prompt; None until it is first scheduled
    failed_end: int = 0  # of the longest load that failed
    declined_end: int = 0  # of the longest load that a worker declined as too slow
    loaded_end: int = 0  # of the longest load that succeeded
    preempted_end: int = 0  # the furthest that the request got before it had to start again
    scheduled_end: int = 0
    counted_end: int = 0  # before scheduled_end while a chunk ends inside a missed block


class Outcomes:
    """Tracks the prefills of unfinished requests, and passes at most one report per step to ``send``.

    ``prefill_s`` estimates the time to compute the tokens between two positions, or returns infinity.
    """

    def __init__(self, send: Callable[[PrefillReport], None], prefill_s: Callable[[int, int], float]) -> None:
        self._send = send
        self._prefill_s = prefill_s
        self._unfinished: dict[str, _Outcome] = {}
        self._prefilling: dict[str, _Outcome] = {}
        self._report = PrefillReport()

    def on_new_request(self, request: Any) -> None:
        """Start tracking a request, unless ``p2pkv verify`` has sent it."""
        if is_from_verify(request):
            return
        outcome = _Outcome(request, is_prefilled_remotely(request.kv_transfer_params))
        if outcome.prefilled_remotely:
            outcome.unsent_sources = Counter()
        self._unfinished[request.request_id] = outcome

    def on_admitted(self, name: str, spans: Sequence[Span]) -> None:
        """Record that vLLM has allocated a request's pages. ``spans`` explain its lookup, if it made a new one."""
        if outcome := self._unfinished.get(name):
            self._prefilling[name] = outcome
            outcome.spans = spans or outcome.spans

    def on_hit(self, name: str, hit: range, sources: Mapping[TokenSource, int]) -> None:
        """Record that a request is about to run on the tokens that it has loaded."""
        if outcome := self._unfinished.get(name):
            outcome.hit = hit
            outcome.hit_sources = sources

    def on_load_ended(self, name: str, end: int, *, failed: bool) -> None:
        """Record the result of a request's load of the tokens before position ``end``."""
        if (outcome := self._unfinished.get(name)) is None:
            return
        if failed:
            outcome.failed_end = max(outcome.failed_end, end)
        else:
            outcome.loaded_end = max(outcome.loaded_end, end)

    def on_load_declined(self, name: str, end: int) -> None:
        """Record that a worker has declined a request's load of the tokens before position ``end``."""
        if outcome := self._unfinished.get(name):
            outcome.declined_end = max(outcome.declined_end, end)

    def on_scheduled(self, tokens_by_request: Mapping[str, int]) -> None:
        """Report the prompt tokens of a step. vLLM must not have advanced its requests yet."""
        for name in self._prefilling.keys() & tokens_by_request.keys():
            outcome = self._prefilling[name]
            prompt_end = outcome.request.num_prompt_tokens
            start = min(outcome.request.num_computed_tokens, prompt_end)
            if outcome.unsent_sources is None:
                outcome.unsent_sources = prompt_sources(outcome.request, outcome.hit_sources)
            if start != outcome.scheduled_end:
                self._start_at(outcome, start)
            outcome.scheduled_end = min(start + tokens_by_request[name], prompt_end)
            self._count(outcome)
            if outcome.scheduled_end == prompt_end:
                self._count_partial_block(self._prefilling.pop(name))
                # Like vLLM, count a prompt once, and not if its request is aborted during the prefill.
                self._report.sources.update(outcome.unsent_sources)
                outcome.unsent_sources.clear()
        if self._report:
            self._send(self._report)
            self._report = PrefillReport()

    def on_finished(self, name: str) -> None:
        """Discard the state of a finished request."""
        self._unfinished.pop(name, None)
        if outcome := self._prefilling.pop(name, None):
            self._count_partial_block(outcome)

    def _start_at(self, outcome: _Outcome, start: int) -> None:
        """Move to the end of a request's hit, when the request first runs or when it resumes after a preemption."""
        self._count_partial_block(outcome)
        outcome.preempted_end = max(outcome.preempted_end, outcome.scheduled_end)
        if not outcome.prefilled_remotely:
            self._report.cached_tokens += max(0, start - outcome.preempted_end)
        # As in vLLM's own count, a request that resumes saves nothing more: each prompt token counts once.
        if not outcome.preempted_end and (hit := range(outcome.hit.start, min(outcome.hit.stop, start))):
            self._report.saved += SavedPrefill.of(len(hit), self._prefill_s(hit.start, hit.stop))
        outcome.counted_end = start

    def _count(self, outcome: _Outcome) -> None:
        for span in (
            Span(outcome.preempted_end, Cause.PREEMPTED),
            Span(outcome.loaded_end, Cause.UNUSED),
            Span(outcome.failed_end, Cause.FETCH_FAILED),
            Span(outcome.declined_end, Cause.SLOW_FETCH),
            *outcome.spans,
            Span(sys.maxsize, Cause.UNCACHEABLE),
        ):
            if (end := min(span.end, outcome.scheduled_end)) <= outcome.counted_end:
                continue
            if isinstance(span.reason, Absent):
                self._count_blocks(outcome, span.reason, end)
            else:
                self._count_tokens(outcome, span.reason, end)
            if end == outcome.scheduled_end:
                return

    def _count_blocks(self, outcome: _Outcome, absent: Absent, end: int) -> None:
        """Count the whole blocks before position ``end``. A block that spans two chunks counts with the second."""
        size = absent.layout.block_tokens
        if blocks := range(-(-outcome.counted_end // size), end // size):
            self._count_tokens(outcome, Cause.UNCACHEABLE, blocks.start * size)
            keys = keys_of(outcome.request, absent.layout, blocks)
            missed = list(compress(keys, absent.flags[blocks.start : blocks.stop]))
            self._report.add_missed(absent.layout, missed)
            outcome.counted_end += len(missed) * size
            self._count_tokens(outcome, Cause.GAP, blocks.stop * size)

    def _count_partial_block(self, outcome: _Outcome) -> None:
        self._count_tokens(outcome, Cause.UNCACHEABLE, outcome.scheduled_end)

    def _count_tokens(self, outcome: _Outcome, cause: Cause, end: int) -> None:
        if end > outcome.counted_end:
            self._report.computed[cause] += end - outcome.counted_end
            outcome.counted_end = end
