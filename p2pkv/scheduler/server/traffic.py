"""The limits and counters that all requests of a router share."""

from __future__ import annotations

import logging
import time
from collections import Counter
from enum import StrEnum
from typing import Final

import msgspec

from p2pkv.config import Router as Settings
from p2pkv.config import parse_size
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.scheduler.engines.aborts import ShutdownChecks
from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint, with_ranks
from p2pkv.scheduler.engines.health import WIDESPREAD_S, Failure
from p2pkv.scheduler.routing.disaggregation import Reason, Transfer
from p2pkv.scheduler.routing.fallbacks import RECENT_S, Fallbacks
from p2pkv.scheduler.routing.leases import Leases
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.prefetch import Prefetches
from p2pkv.scheduler.routing.protection import Protections
from p2pkv.scheduler.routing.queue import HOLD_S, TIMEOUT_S, ReleaseReason, RequestQueue
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.scheduler.routing.thrashing import ThrashingDetector
from p2pkv.scheduler.server.responses import StoredResponses
from p2pkv.tracing.tracer import Tracer

log = logging.getLogger(__name__)

BODIES: Final = 8
"""Maximum total size of all buffered request bodies, as a multiple of ``router.body_max``. The queue may hold half."""
NO_ENGINE: Final = "no engine is available; see the router's log"
"""Like all of the router's errors, it names no engine, because the client's key has not been checked."""
SHUTTING_DOWN: Final = "the router is shutting down, and the request was not served within router.finish_s"


class HandoffResult(StrEnum):
    """How a prefill on a prefiller ended. The values are metric labels."""

    COMPLETED = "completed"
    DELEGATED = "delegated"
    INCOMPLETE = "incomplete"
    REJECTED = "rejected"
    FAILED = "failed"
    LOAD_FAILED = "load_failed"


class Refused(Exception):
    """An error response, in OpenAI's format, with which the router itself rejects a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        kind = "rate_limit_error" if status == 429 else "invalid_request_error" if status < 500 else "server_error"
        self.body = msgspec.json.encode({"error": {"message": message, "type": kind, "code": status}})
        self.headers = {"content-type": "application/json"} | ({"retry-after": "1"} if status in (429, 503) else {})

    @classmethod
    def relayed(cls, status: int, body: bytes) -> Refused:
        """Return an engine's own error response."""
        refused = cls(status, "an engine rejected the request")
        refused.body = body
        return refused


class Traffic:
    """The limits, counters and routing components shared by the HTTP proxy and the Envoy endpoint picker. Runs on the
    event loop's thread.
    """

    def __init__(self, chooser: EngineRanker, client: EngineClient, observer: Observer, settings: Settings) -> None:
        self.chooser = chooser
        self.client = client
        self.observer = observer
        self.responses = StoredResponses(client)
        self.shutdown_checks = ShutdownChecks(client)
        self.leases = Leases(observer)
        self.prefetches = Prefetches(observer)
        self.protections = Protections(
            observer, lambda: len(with_ranks(chooser.fleet.all)), lambda text: self.report("protection", text)
        )
        self.settings = settings
        self.body_max = parse_size(settings.body_max, key="router.body_max")
        self.queue: RequestQueue | None = None
        thrashing = ThrashingDetector(observer.epoch_of)
        if settings.queue_size:
            held_bytes_max = BODIES * self.body_max / 2
            timeout_s = settings.queue_max_s or TIMEOUT_S
            self.queue = RequestQueue(settings.queue_size, timeout_s, held_bytes_max, thrashing=thrashing)
        elif not settings.policy and not settings.queue_max_s:  # each of these says what to do about a busy engine
            self.queue = RequestQueue(settings.requests_max, HOLD_S, rejects=False, thrashing=thrashing)
        objectives = (each.rpartition("=") for each in settings.priorities)
        self.priorities = {name.lower(): int(priority) for name, _, priority in objectives}
        self.tracer = Tracer()
        self.log = LimitedLog(log)
        self._reports: dict[tuple[str, str], tuple[float, str]] = {}
        self.prefills: Counter[tuple[str, Reason]] = Counter()
        self.handoffs: Counter[tuple[Transfer, HandoffResult]] = Counter()
        self.open = 0
        self.body_bytes = 0
        self.unread_bytes = 0
        self.retries = 0
        self.rank_rejections = 0
        self.held_for_memory = 0
        self.refused: Counter[int] = Counter()
        self.released: Counter[ReleaseReason] = Counter()
        self.overflows = 0
        self.prioritized: Counter[str] = Counter()  # the open requests with a priority in their body, by pool
        self.fallbacks = Fallbacks()
        self.picker_streams = dict.fromkeys(("read", "bypassed"), 0)
        self.picks = dict.fromkeys(("local", "pull", "load"), 0)
        self.tokens = dict.fromkeys(("local", "pulled", "computed"), 0)
        self.cached = dict.fromkeys(("promised", "came"), 0)
        self.first_token_s = dict.fromkeys(("predicted", "seen"), 0.0)

    def refuse(self, status: int, message: str) -> Refused:
        """Count a rejected request by HTTP status, and return a :class:`Refused` exception for the caller to raise."""
        self.refused[status] += 1
        return Refused(status, message)

    def on_capacity(self) -> None:
        """Tell the queue that an engine's load has fallen."""
        if self.queue is not None:
            self.queue.wake()

    def on_engine_failure(self, engine: Endpoint, failure: Failure, detail: str, *, inference: bool) -> None:
        """Record that an engine has failed a request, and rank it last for a while."""
        if failure is Failure.STATUS and engine.generation_paused:  # some of vLLM's pause modes reject requests
            return
        now = time.monotonic()
        engine.failures[failure] += 1
        engine.failed(now)  # an engine that fails at once must not look like the least loaded one
        if not engine.health.problem(now):
            self.log.emit(failure, engine.url, f"engine {engine.url} failed a request: {detail}", logging.WARNING)
        if inference:
            replicas = self.chooser.fleet.usable(engine.base_model)
            others = [other for other in replicas if other is not engine and not other.generation_paused]
            also_failed = sum(now - each.health.failed_at < WIDESPREAD_S for each in others)
            engine.health.failed(detail, now, widespread=2 * also_failed >= len(others))

    def on_engine_success(self, engine: Endpoint) -> None:
        """Record that an engine has completed an inference request, which shows that it is healthy."""
        if engine.health.failing(time.monotonic()):
            self.log.emit("recovered", engine.url, f"engine {engine.url} is healthy", logging.INFO)
        engine.health.reset()

    def on_rank_rejected(self, rank: Endpoint) -> None:
        """Record that an engine does not have a data-parallel rank, and avoid that rank for a while."""
        number = rank.requested_rank
        rank.engine.reject_rank(rank, time.monotonic())
        self.rank_rejections += 1
        self.report("rank", f"engine {rank.url} rejects requests for data-parallel rank {number}, which it reports")

    def report(self, kind: str, message: str, cause: str = "") -> None:
        """Show a problem in ``p2pkv status`` for a while, and log it unless one of its kind and cause is shown."""
        now, key = time.monotonic(), (kind, cause)
        if key not in self._reports or now - self._reports[key][0] >= RECENT_S:
            log.warning("%s", message)
        self._reports[key] = now, message

    def problems(self) -> list[tuple[str, str]]:
        """Return the router's current problems as (kind, message) pairs, for display by ``p2pkv status``."""
        fleet, now = self.chooser.fleet, time.monotonic()
        return [
            *self.fallbacks.recent(now),
            *self.leases.problems(now),
            *((kind, message) for (kind, _), (at, message) in self._reports.items() if now - at < RECENT_S),
            *(("engine", each) for each in fleet.faults),
            *(("engine", f"engine {each.url} {text}") for each in fleet.all if (text := each.health.problem(now))),
            *(("plugin", each) for each in self.chooser.policy.failures()),
            *([("tracing", self.tracer.problem)] if self.tracer.problem else []),
        ]
