"""Runs and accounts for the part of a request that a prefiller serves. See ``docs/router-disaggregation.md``."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable, Mapping
from typing import Final

from p2pkv.scheduler.engines.abort_detector import AbortDetector
from p2pkv.scheduler.engines.client import FAILURES, read_limited, reason
from p2pkv.scheduler.engines.endpoint import RANK_HEADER
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.requests.body import JsonObject
from p2pkv.scheduler.requests.handoff import bootstrap_request, decode_request, prefill_request
from p2pkv.scheduler.requests.usage import CacheUsage, reported_usage
from p2pkv.scheduler.routing.disaggregation import Handoff, Transfer
from p2pkv.scheduler.routing.in_flight import INDEX_S
from p2pkv.scheduler.routing.ranking import RoutingDecision
from p2pkv.scheduler.server.retry import error_in_stream, is_failure, is_rank_error
from p2pkv.scheduler.server.traffic import HandoffResult, Traffic

WATCH_S: Final = 0.25
"""Interval at which a request checks that its prefiller still responds to probes and makes progress."""
INDEX_POLL_S: Final = 0.01
PUBLISH_TIMEOUT_S: Final = 2.0
"""Maximum time to wait for a prefiller's blocks to appear in the index. The decoder computes those that have not."""
PUBLISH_WEIGHT: Final = 0.2
ROOM_BITS: Final = 62
"""Size of SGLang's random room number. The engine adds a batch index, and the sum must fit in 63 bits."""
_OMITTED_HEADERS: Final = frozenset({"accept-encoding", RANK_HEADER})


class RemotePrefill:
    """A request's prefill on a prefiller. It counts toward that engine's load from construction until :meth:`end`.

    Args:
        delegated: True if llm-d's sidecar will call the prefiller, so that the router cannot see it finish.
        trace_headers: the headers that replace the client's trace context.

    Attributes:
        result: how the prefill ended, or None while it runs.
        ended_at: when the prefiller failed or its blocks became available, or None.
        rejection: the status and body with which the prefiller rejected the request as invalid, or None.
        usage: what was cached before the prefill, or None if the prefill cannot have changed the decoder's count.
    """

    def __init__(
        self,
        traffic: Traffic,
        chosen: RoutingDecision,
        handoff: Handoff,
        *,
        delegated: bool = False,
        trace_headers: Mapping[str, str] = {},
    ) -> None:
        self.handoff = handoff
        self.delegated = delegated
        self.result: HandoffResult | None = None
        self.rejection: tuple[int, bytes] | None = None
        self.usage: CacheUsage | None = None
        self.ended_at: float | None = None
        self._trace_headers = trace_headers
        self._traffic = traffic
        self._chosen = chosen
        self._endpoint = endpoint = handoff.prefiller.endpoint
        now = time.monotonic()
        self._in_flight = traffic.chooser.picked(chosen, handoff.prefiller, prefill=True)
        if not chosen.indexed_at(endpoint) or not endpoint.has_agents:
            traffic.chooser.history.add(chosen.prepared.prefixes, endpoint, now)
        self._queue_number: int | None = endpoint.pace.begin(
            now, handoff.prefiller.prefill_s, streams=not delegated, read_s=handoff.prefiller.read_s
        )
        self._reservation = chosen.reserve(handoff.prefiller, now, handoff.prefiller.ttft_s, expires=delegated)
        if not delegated:
            endpoint.begin(now, chosen.prepared.sequences)

    @property
    def succeeded(self) -> bool:
        """Whether the prefill is running or has completed."""
        return self.result in (None, HandoffResult.COMPLETED, HandoffResult.DELEGATED, HandoffResult.INCOMPLETE)

    def end(self, measured_tokens: int = 0) -> None:
        """Remove the request from the prefiller's load. Further calls have no effect."""
        if self._queue_number is None:
            return
        self.ended_at = now = time.monotonic()
        self._endpoint.pace.end(self._queue_number, now, measured_tokens)
        self._endpoint.memory.release(self._reservation, now, served=self.succeeded)
        self._queue_number = None
        if self._in_flight is not None:
            self._in_flight.until = now + INDEX_S if self.succeeded else now
        if not self.delegated:
            self._endpoint.end(self._chosen.prepared.sequences)
        self._traffic.on_capacity()

    def record(self, result: HandoffResult, problem: str = "") -> None:
        """Set the result, and report the prefiller's ``problem`` if there is one."""
        if self.result is None:
            self.ended_at = time.monotonic()
        self.result = result
        if problem:
            self._traffic.report("handoff", f"prefiller {self._endpoint.url} {problem}")

    async def run(self, path: str, fields: JsonObject, headers: Iterable[tuple[str, str]]) -> bytes | None:
        """Have a vLLM prefiller compute the prompt. Return the body for the decoder, or None for the client's body."""
        nixl = self.handoff.transfer is Transfer.NIXL
        response = await self._call(path, prefill_request(path, fields, nixl=nixl), headers)
        at = self.handoff.prefiller
        predicted = CacheUsage(max(at.local + at.pulled, self.handoff.decoder.local))
        if response is None:
            if self.result is HandoffResult.FAILED and self._chosen.indexed_at(self._endpoint):
                self.usage = predicted  # it may have saved some blocks
            return None
        self.usage = reported_usage(response) or predicted
        if not nixl:
            await self._wait_until_published()
            return None
        if self.handoff.decoder.endpoint.paused_since(self._chosen.request.now):
            return self._give_up("computed a prompt for a decoder that paused, and may resume with other weights")
        if (body := decode_request(fields, response)) is None:
            problem = "returned no kv_transfer_params; give it NixlConnector, or set router.handoff to cell"
            self.record(HandoffResult.INCOMPLETE, problem)
        else:
            self.record(HandoffResult.COMPLETED)
        return body

    def bootstrap_body(self, fields: JsonObject) -> bytes:
        """Return the body that pairs an SGLang decoder with this prefiller."""
        return bootstrap_request(fields, self._endpoint.address.rpartition(":")[0], random.getrandbits(ROOM_BITS))

    async def run_bootstrap(self, path: str, body: bytes, headers: Iterable[tuple[str, str]]) -> None:
        """Send the request to an SGLang prefiller, which responds once the decoder has its blocks."""
        if await self._call(path, body, headers) is not None:
            self.record(HandoffResult.COMPLETED)

    async def _call(self, path: str, body: bytes, headers: Iterable[tuple[str, str]]) -> bytes | None:
        """Return the prefiller's response, or record why there is no successful one and return None."""
        endpoint, at = self._endpoint, self.handoff.prefiller
        sent = [
            (name, value) for name, value in headers if name not in _OMITTED_HEADERS and name not in self._trace_headers
        ]
        sent += self._trace_headers.items()
        sent += [] if endpoint.rank is None else [(RANK_HEADER, str(endpoint.requested_rank))]
        is_optional = self.handoff.transfer is not Transfer.BOOTSTRAP
        posting = asyncio.ensure_future(self._post(endpoint.url + path, body, sent))
        try:
            while not (await asyncio.wait([posting], timeout=WATCH_S))[0]:
                if endpoint.engine.generation_paused and is_optional:
                    return self._give_up("was paused during a prefill")
                if endpoint.unresponsive(time.monotonic()):
                    return self._fail(Failure.TIMEOUT, "it has stopped responding")
            status, response = posting.result()
        except FAILURES as error:
            return self._fail(Failure.CONNECTION, reason(error))
        finally:
            posting.cancel()
        if is_failure(status):
            return self._fail(Failure.STATUS, f"status {status}")
        if status != 200:
            if endpoint.rank is not None and is_rank_error(response):
                self._traffic.on_rank_rejected(endpoint)
            self.result, self.rejection = HandoffResult.REJECTED, (status, response)
            self.end()
            return None
        if endpoint.may_be_vllm and AbortDetector().is_in(response):
            self._traffic.shutdown_checks.after_abort(endpoint.engine, dict(sent).get("authorization", ""))
            return self._give_up("aborted a prefill")
        for each in {endpoint, endpoint.engine}:
            each.answered += 1
        self._traffic.on_engine_success(endpoint.engine)
        self.end(self._chosen.measurable_tokens(at))
        return response

    async def _post(self, url: str, body: bytes, headers: list[tuple[str, str]]) -> tuple[int, bytes]:
        async with await self._traffic.client.send(url, body, headers) as response:
            data = await read_limited(response)
        in_stream = response.content_type == "text/event-stream" and error_in_stream(data)
        return in_stream or response.status, data

    def _give_up(self, problem: str) -> bytes | None:
        """Leave the prompt to the decoder, without counting a failure of the prefiller."""
        self.record(HandoffResult.FAILED, problem)
        self.end()
        return None

    def _fail(self, failure: Failure, detail: str) -> bytes | None:
        self.result = HandoffResult.FAILED
        self._traffic.on_engine_failure(self._endpoint.engine, failure, detail, inference=True)
        self.end()
        return None

    async def _wait_until_published(self) -> None:
        """Wait until gossip has announced the prompt's blocks. The decoder's agent hears of them with the router."""
        began, published = time.monotonic(), False
        if not (prompt := await self._chosen.prepared.prompt.exact()).keys:
            await asyncio.sleep(began + self._endpoint.publish_s - time.monotonic())
            self.record(HandoffResult.INCOMPLETE, "computed a prompt that the router could not tokenize")
            return
        began = time.monotonic()
        while not published and time.monotonic() < began + PUBLISH_TIMEOUT_S:
            published = self._traffic.chooser.is_cached(prompt, self._endpoint)
            await asyncio.sleep(INDEX_POLL_S)  # also after the last check, as a margin for the decoder's agent
        self._endpoint.publish_s += PUBLISH_WEIGHT * (time.monotonic() - began - self._endpoint.publish_s)
        if published:
            self.record(HandoffResult.COMPLETED)
        else:
            problem = f"did not publish all blocks of a prompt within {PUBLISH_TIMEOUT_S:g} s; check its agent"
            self.record(HandoffResult.INCOMPLETE, problem)
