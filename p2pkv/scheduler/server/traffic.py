"""The limits and counters that all requests of a router share."""

from __future__ import annotations

import logging
import time
from collections import Counter

import msgspec

from p2pkv.config import Router as Settings
from p2pkv.config import parse_size
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.scheduler.routing.fallbacks import Fallbacks
from p2pkv.scheduler.routing.leases import Leases
from p2pkv.scheduler.routing.ranking import EngineRanker
from p2pkv.scheduler.server.responses import StoredResponses


class Refused(Exception):
    """An error response, in OpenAI's format, with which the router itself rejects a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        kind = "rate_limit_error" if status == 429 else "invalid_request_error" if status < 500 else "server_error"
        self.body = msgspec.json.encode({"error": {"message": message, "type": kind, "code": status}})
        self.headers = {"content-type": "application/json"} | ({"retry-after": "1"} if status in (429, 503) else {})


class Traffic:
    """The limits, counters and routing components shared by the HTTP proxy and the Envoy endpoint picker. Runs on the
    event loop's thread.
    """

    def __init__(self, chooser: EngineRanker, responses: StoredResponses, leases: Leases, settings: Settings) -> None:
        self.chooser = chooser
        self.responses = responses
        self.leases = leases
        self.settings = settings
        self.body_max = parse_size(settings.body_max, key="router.body_max")
        self.log = LimitedLog(logging.getLogger(__name__))
        self.open = 0
        self.body_bytes = 0
        self.retries = 0
        self.refused: Counter[int] = Counter()
        self.fallbacks = Fallbacks()
        self.picks = dict.fromkeys(("local", "pull", "load"), 0)
        self.tokens = dict.fromkeys(("local", "pulled", "computed"), 0)
        self.cached = dict.fromkeys(("promised", "came"), 0)
        self.first_token_s = dict.fromkeys(("predicted", "seen"), 0.0)

    def refuse(self, status: int, message: str) -> Refused:
        """Count a rejected request by HTTP status, and return a :class:`Refused` exception for the caller to raise."""
        self.refused[status] += 1
        return Refused(status, message)

    def problems(self) -> list[tuple[str, str]]:
        """Return the router's current problems as (kind, message) pairs, for display by ``p2pkv status``."""
        fleet, now = self.chooser.fleet, time.monotonic()
        return [
            *self.fallbacks.recent(now),
            *self.leases.problems(now),
            *(("engine", each) for each in fleet.faults),
            *(("engine", f"engine {each.url} {text}") for each in fleet.all if (text := each.health.problem(now))),
            *(("plugin", each) for each in self.chooser.policy.failures()),
        ]
