"""The router's own metrics, which docs/metrics.md lists."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from p2pkv.agent.metric_families import counter, gauge
from p2pkv.scheduler.traffic import Traffic


class _Of(Collector):
    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic

    def collect(self) -> Iterator[Metric]:
        yield from self._engines()
        yield from self._requests()

    def _engines(self) -> Iterator[Metric]:
        fleet = self._traffic.chooser.fleet
        engines, usable, by = fleet.all, set(fleet.usable()), "endpoint"
        text = "Requests, by the engine that answered."
        yield counter("p2pkv_router_requests", text, {each.url: each.answered for each in engines}, by=by)
        text = "1 while the engine answers, is awake, and does not hang."
        up = {each.url: each in usable and not each.stalled for each in engines}
        yield gauge("p2pkv_router_engine_up", text, up, by=by)
        text = "1 while the engine's agent is drained."
        yield gauge("p2pkv_router_engine_draining", text, {each.url: each.draining for each in engines}, by=by)
        text = "Requests of this router without a first token."
        yield gauge("p2pkv_router_waiting", text, {each.url: each.pace.sent for each in engines}, by=by)
        text = "Requests that wait at the engine, by its own metrics."
        yield gauge("p2pkv_router_engine_waiting", text, {each.url: each.load.waiting for each in engines}, by=by)
        text = "Pace of the engine's prefills; 0: not measured yet."
        paces = {each.url: each.pace.token_s and 1 / each.pace.token_s for each in engines}
        yield gauge("p2pkv_router_prefill_tokens_per_second", text, paces, by=by)
        text = "Pace at which the engine's agent is expected to pull from a peer."
        paces = {each.url: each.reads.peers.bytes_per_s for each in engines}
        yield gauge("p2pkv_router_pull_bytes_per_second", text, paces, by=by)

    def _requests(self) -> Iterator[Metric]:
        traffic = self._traffic
        text = "Answered requests, by what the engine had: the prefix (local), a source of it (pull), nothing (load)."
        yield counter("p2pkv_router_picks", text, traffic.picks, by="reason")
        text = "Their prompts' tokens, by where they were expected to come from: local, pulled, computed."
        yield counter("p2pkv_router_prompt_tokens", text, traffic.tokens, by="source")
        text = "Of answers that name their cached tokens: those that the index promised, and how many of these came."
        yield counter("p2pkv_router_cached_tokens", text, traffic.cached, by="result")
        text = "Times until the first token of streamed answers, summed up: predicted, and seen."
        yield counter("p2pkv_router_first_token_seconds", text, traffic.first_token_s, by="result")
        text = "Requests that went by load alone because nobody told their tokens."
        yield counter("p2pkv_router_tokenize_failures", text, traffic.chooser.tokenizing.failures)
        yield counter("p2pkv_router_retries", "Times that an engine did not take a request.", traffic.retries)
        refused = {str(status): traffic.refused[status] for status in (400, 404, 408, 413, 429, 502, 503, 504)}
        yield counter("p2pkv_router_refused", "Requests that the router answered itself.", refused, by="status")
        yield gauge("p2pkv_router_open_requests", "Requests under way.", traffic.open)


def render(traffic: Traffic) -> str:
    """As Prometheus reads them."""
    registry = CollectorRegistry()
    registry.register(_Of(traffic))
    return generate_latest(registry).decode()
