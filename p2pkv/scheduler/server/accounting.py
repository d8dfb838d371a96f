"""Adds a served request to the router's metrics and findings, and checks the predictions for it."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS
from p2pkv.scheduler.routing.disaggregation import Reason, Transfer
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.leases import LeaseResult
from p2pkv.scheduler.routing.ranking import RoutingDecision
from p2pkv.scheduler.server.prefill import RemotePrefill
from p2pkv.scheduler.server.traffic import Traffic

AGENT_KNOWN_AFTER: Final = 10
"""Number of responses from an engine after which the router warns that it does not know the node id of the engine's
agent. The warning is delayed because some connectors report this id only after they have served a request.
"""
TOKENS_SLACK: Final = 8
"""Maximum number of tokens by which an engine's prompt token count may fall below the router's count without being
reported as a mismatch. The engine's count may omit trailing tokens such as a think tag.
"""
# Generated text cannot match these, because its quotes are escaped.
_CACHED_TOKENS: Final = re.compile(rb'"cache(?:d|_read_input)_tokens": ?([0-9]{1,9})[,}]')
_PROMPT_TOKENS: Final = re.compile(rb'"prompt_tokens": ?([1-9][0-9]{0,8})[,}]')


@dataclass
class ReportedUsage:
    """The token counts in an engine's response."""

    prompt_tokens: int | None = None
    cached_tokens: int | None = None

    def read(self, chunk: bytes) -> None:
        """Take the counts from a chunk of the response body, if it has any."""
        if b'_tokens"' in chunk:
            if found := _CACHED_TOKENS.search(chunk):
                self.cached_tokens = int(found[1])
            if found := _PROMPT_TOKENS.search(chunk):
                self.prompt_tokens = int(found[1])


@dataclass(frozen=True)
class ServedRequest:
    """A request that the engine of ``at`` has answered successfully."""

    traffic: Traffic
    path: str
    chosen: RoutingDecision
    at: Candidate

    def report_problems(self, prefill: RemotePrefill | None) -> None:
        """Report an ignored retention time, and a prefiller that was missing or rejected the request."""
        traffic, chosen, decoder = self.traffic, self.chosen, self.at.endpoint
        if problem := chosen.prepared.retention_problem:
            traffic.leases.results[LeaseResult.FAILED] += chosen.prepared.lease is None
            traffic.report("retention", f"a client's retention time was ignored: {problem}")
        if chosen.reason is Reason.UNAVAILABLE:
            problem = "no healthy prefiller has the same model path, enough context and a way to transfer KV blocks"
            traffic.report("handoff", f"decoder {decoder.url} computes its own prompts: {problem}")
        if prefill is not None and prefill.rejection is not None:
            problem = f"answered {prefill.rejection[0]} to a request for {self.path} that its decoder served"
            traffic.report("handoff", f"prefiller {prefill.handoff.prefiller.endpoint.url} {problem}")

    def count(self, fallback: Fallback | None) -> None:
        """Count where the prompt's tokens came from, and why routing could not use the index, if it could not."""
        traffic, chosen, decoder = self.traffic, self.chosen, self.at.endpoint
        if chosen.reason is not None and chosen.prepared.has_prompt:
            traffic.prefills["decoder" if chosen.handoff is None else "prefiller", chosen.reason] += 1
        at = self.at if chosen.handoff is None else chosen.handoff.prefiller
        traffic.picks["pull" if at.pulled else "local" if at.local else "load"] += 1
        traffic.tokens["local"] += at.local
        traffic.tokens["pulled"] += at.pulled
        traffic.tokens["computed"] += max(0, chosen.request.tokens - at.local - at.pulled)
        if fallback := fallback or _other_tenant(chosen, decoder) or _agent_unknown(chosen, decoder):
            traffic.fallbacks.record(fallback, time.monotonic())

    def compare_usage(self, usage: ReportedUsage, *, fell_back: bool) -> None:
        """Compare the router's token count and predicted hit with the engine's. A mismatch counts as a fallback, unless
        the request already ``fell_back``.
        """
        traffic, chosen, at, now = self.traffic, self.chosen, self.at, time.monotonic()
        if not chosen.match.keys:
            return
        # After the engines' own transfer, a decoder reports the prefiller's hits.
        if usage.cached_tokens is not None and (chosen.handoff is None or chosen.handoff.transfer is Transfer.CELL):
            traffic.cached["promised"] += at.local + at.pulled
            traffic.cached["came"] += min(at.local + at.pulled, usage.cached_tokens)
        router_tokens, engine_tokens = chosen.request.tokens, usage.prompt_tokens
        if (
            chosen.prepared.prompt.reading.counted
            and self.path in (CHAT, COMPLETIONS)
            and engine_tokens
            and not 0 <= router_tokens - engine_tokens <= TOKENS_SLACK
        ):
            detail = (
                f"{at.endpoint.url} counted {engine_tokens} prompt tokens in a request to {self.path},"
                f" the router {router_tokens}"
            )
            fallback = Fallback(Cause.TOKENS_DIFFER, detail)
            if not fell_back:
                traffic.fallbacks.record(fallback, now)
            chosen.prepared.prompt.on_fallback(fallback)
            traffic.chooser.history.add(chosen.prepared.prefixes, at.endpoint, now)


def _other_tenant(chosen: RoutingDecision, endpoint: Endpoint) -> Fallback | None:
    load, assumed = endpoint.load, chosen.prepared.prompt.reading.query.tenant_id or ""
    if not chosen.match.keys or not load.cache or load.tenant == assumed:
        return None
    detail = f"{endpoint.url} has the tenant {load.tenant!r}, but the prompt was looked up for {assumed!r}"
    return Fallback(Cause.HASHES_UNKNOWN, f"{detail}; give each tenant its own router or model name")


def _agent_unknown(chosen: RoutingDecision, engine: Endpoint) -> Fallback | None:
    if (
        engine.node
        or not chosen.match.keys
        or not chosen.prepared.prefixes.keys
        or engine.answered <= AGENT_KNOWN_AFTER
    ):
        return None
    return Fallback(Cause.AGENT_UNKNOWN, f"{engine.url} does not name its agent; list it as {engine.url}=NODE")
