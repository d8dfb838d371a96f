"""The router's own metrics, which docs/metrics.md lists."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from p2pkv.scheduler.routing.disaggregation import Reason, Transfer
from p2pkv.scheduler.routing.queue import DropReason, ReleaseReason
from p2pkv.scheduler.server.traffic import HandoffResult, Traffic
from p2pkv.tracing.tracer import SPANS_HELP
from p2pkv.web.prometheus import counter, gauge


class _RouterCollector(Collector):
    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic

    def collect(self) -> Iterator[Metric]:
        yield from self._engines()
        yield from self._requests()
        yield from self._prefills()
        yield from self._queue()
        yield self._backlog()
        yield from self._protections()
        yield counter("p2pkv_router_trace_spans", SPANS_HELP, self._traffic.tracer.health.spans, by="state")

    def _protections(self) -> Iterator[Metric]:
        protections = self._traffic.protections
        text = "Waiting requests for which an agent has confirmed that it protects blocks from eviction."
        yield gauge("p2pkv_router_protected_requests", text, protections.active)
        text = "Renewals of that protection that failed or were skipped, and waiting requests that were not looked up."
        yield counter("p2pkv_router_protection_failures", text, protections.failures)

    def _prefills(self) -> Iterator[Metric]:
        traffic = self._traffic
        if not traffic.chooser.fleet.disaggregated:
            return
        text = "Successful requests in a fleet with prefillers, by where the prompt was computed and why."
        prefills = {(at, why.value): traffic.prefills[at, why] for at in ("decoder", "prefiller") for why in Reason}
        yield counter("p2pkv_router_prefills", text, prefills, by=("at", "reason"))
        text = "Prompts sent to prefillers, by the way of transfer and the result."
        handoffs = {(way.value, end.value): traffic.handoffs[way, end] for way in Transfer for end in HandoffResult}
        yield counter("p2pkv_router_handoffs", text, handoffs, by=("via", "result"))

    def _backlog(self) -> Metric:
        """Return the held sequences under the label and the model names that the engines' own metrics have."""
        queue = self._traffic.queue
        served_models = [engine.base_model for engine in self._traffic.chooser.fleet.all if engine.base_model]
        backlog = dict.fromkeys(served_models, 0)
        if queue is not None:
            backlog.update(queue.backlog())
        text = "Sequences in the router's queue, counted as in the engines' own metric of waiting requests."
        return gauge("p2pkv_router_num_requests_waiting", text, backlog, by="model_name")

    def _queue(self) -> Iterator[Metric]:
        traffic, queue, by = self._traffic, self._traffic.queue, "priority"
        if queue is None:
            return
        priorities = sorted({0, *traffic.priorities.values()})

        def by_priority(values: Mapping[int, float]) -> dict[str, float]:
            return {str(each): values.get(each, 0) for each in priorities}

        yield gauge("p2pkv_router_queue_requests", "Requests in the router's queue.", by_priority(queue.held()), by=by)
        text = "Requests that were sent to an engine after waiting in the router's queue."
        yield counter("p2pkv_router_queue_delayed", text, by_priority(queue.delayed), by=by)
        text = "Total time that these requests waited."
        yield counter("p2pkv_router_queue_wait_seconds", text, by_priority(queue.waited_s), by=by)
        text = "Requests that the router's queue held for lack of GPU memory."
        yield counter("p2pkv_router_queue_memory_waits", text, traffic.held_for_memory)
        text = "Requests that the router's queue rejected."
        dropped = {(str(each), why.value): queue.dropped[each, why] for each in priorities for why in DropReason}
        yield counter("p2pkv_router_queue_dropped", text, dropped, by=(by, "reason"))
        text = "Requests that the default queue sent to a busy engine instead of holding them, by reason."
        released = {why.value: traffic.released[why] for why in ReleaseReason}
        yield counter("p2pkv_router_queue_released", text, released, by="reason")
        text = "Requests that the default queue sent to overflow engines, because sessions exceed the caches."
        yield counter("p2pkv_router_queue_overflows", text, traffic.overflows)
        text = "Blocks that agents loaded into memory for waiting requests."
        yield counter("p2pkv_router_prefetched_blocks", text, traffic.prefetches.blocks)
        yield counter(
            "p2pkv_router_prefetch_failures", "Prefetches that failed or were skipped.", traffic.prefetches.failures
        )

    def _engines(self) -> Iterator[Metric]:
        fleet = self._traffic.chooser.fleet
        engines = fleet.all
        now = time.monotonic()
        usable = {engine for engine in fleet.usable() if not engine.generation_paused and now >= engine.stopping_until}
        by = "endpoint"
        text = "Always 1. Names the node of the engine's agent, if it is known."
        names = {(each.url, self._traffic.observer.name_of(each.node)): 1 for each in engines}
        yield gauge("p2pkv_router_engine_info", text, names, by=(by, "node_name"))
        text = "Requests answered by each engine."
        yield counter("p2pkv_router_requests", text, {each.url: each.answered for each in engines}, by=by)
        text = "Requests answered by each data-parallel rank."
        answered = {(each.url, str(rank.rank)): rank.answered for each in engines for rank in each.ranks}
        yield counter("p2pkv_router_rank_requests", text, answered, by=(by, "rank"))
        text = "Requests whose data-parallel rank an engine has rejected."
        yield counter("p2pkv_router_rank_rejections", text, self._traffic.rank_rejections)
        text = "Data-parallel ranks that are known to exist, but that are none of the router's engines."
        yield gauge("p2pkv_router_ranks_missing", text, sum(gap.ranks for gap in fleet.missing_ranks.gaps.values()))
        text = "Requests that each engine failed, by cause."
        failures = {(each.url, cause.value): count for each in engines for cause, count in each.failures.items()}
        yield counter("p2pkv_router_engine_failures", text, failures, by=(by, "cause"))
        text = "1 if the engine is responsive, awake, not stalled and not failing its requests."
        up = {each.url: each in usable and not each.stalled and not each.health.failing(now) for each in engines}
        yield gauge("p2pkv_router_engine_up", text, up, by=by)
        text = "1 if the engine's agent is draining."
        yield gauge("p2pkv_router_engine_draining", text, {each.url: each.draining for each in engines}, by=by)
        text = "Requests from this router that are waiting for their first token."
        waiting = {each.url: sum(part.pace.sent for part in (each, *each.ranks)) for each in engines}
        yield gauge("p2pkv_router_waiting", text, waiting, by=by)
        text = "Requests waiting at the engine, according to its own metrics."
        yield gauge("p2pkv_router_engine_waiting", text, {each.url: each.load.waiting for each in engines}, by=by)
        text = "Measured prefill throughput of the engine; 0 until it has been measured."
        rates = {each.url: each.pace.token_s and 1 / each.pace.token_s for each in engines}
        yield gauge("p2pkv_router_prefill_tokens_per_second", text, rates, by=by)
        text = "Expected throughput of the engine's agent when pulling from a peer."
        rates = {each.url: each.reads.peers.bytes_per_s for each in engines}
        yield gauge("p2pkv_router_pull_bytes_per_second", text, rates, by=by)

    def _requests(self) -> Iterator[Metric]:
        traffic = self._traffic
        text = "Successful requests, by expected cache use: local hit (local), remote hit (pull) or no hit (load)."
        yield counter("p2pkv_router_picks", text, traffic.picks, by="reason")
        text = "Prompt tokens of successful requests, by expected source: local, pulled or computed."
        yield counter("p2pkv_router_prompt_tokens", text, traffic.tokens, by="source")
        text = "Cached tokens that the index predicted (promised), and how many of them the engine confirmed (came)."
        yield counter("p2pkv_router_cached_tokens", text, traffic.cached, by="result")
        text = "Total TTFT of streamed responses, as predicted (predicted) and as measured (seen)."
        yield counter("p2pkv_router_first_token_seconds", text, traffic.first_token_s, by="result")
        text, prompts = "Requests routed by an earlier turn, without waiting for tokenization.", traffic.chooser.prompts
        yield counter("p2pkv_router_recognized_prompts", text, prompts.recognized)
        reasons = {reason.value: count for reason, count in prompts.tokenizations.items()}
        yield counter("p2pkv_router_tokenizations", "Prompts sent to a tokenizer, by reason.", reasons, by="reason")
        text = "Requests whose prompt could not be tokenized."
        yield counter("p2pkv_router_tokenize_failures", text, traffic.chooser.tokenizing.failures)
        text = "Successful requests that could not be routed by the index, by cause."
        fallbacks = {cause.value: count for cause, count in traffic.fallbacks.counts.items()}
        yield counter("p2pkv_router_fallbacks", text, fallbacks, by="cause")
        text = "Requests of clients to retain or release a prompt, by result."
        leases = {result.value: count for result, count in traffic.leases.results.items()}
        yield counter("p2pkv_router_leases", text, leases, by="result")
        yield counter("p2pkv_router_retries", "Attempts in which an engine did not serve a request.", traffic.retries)
        refused = {str(status): traffic.refused[status] for status in (400, 404, 408, 413, 429, 431, 502, 503, 504)}
        yield counter("p2pkv_router_refused", "Requests rejected by the router, by HTTP status.", refused, by="status")
        text = "Streamed responses behind a gateway, by whether their body was read by the router or bypassed it."
        yield counter("p2pkv_router_picker_streams", text, traffic.picker_streams, by="body")
        yield gauge("p2pkv_router_open_requests", "Requests in flight.", traffic.open)


def render(traffic: Traffic) -> str:
    """Return the router's metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    registry.register(_RouterCollector(traffic))
    return generate_latest(registry).decode()
