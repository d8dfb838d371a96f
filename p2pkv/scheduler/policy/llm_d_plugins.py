"""Implementations of the llm-d routing plugins that have no p2pkv equivalent. They use llm-d's parameters, defaults and
score ranges.
"""

from __future__ import annotations

import hashlib
import math
import operator
import random
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Annotated, Final, Literal
from weakref import WeakKeyDictionary

import msgspec
from msgspec import Meta

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import SESSIONS_MAX, Candidate, PrefixCache, Request, fewest_first, session_hash

ADAPTER_LOADED_S: Final = 60.0
"""Number of seconds after its last request for which a LoRA adapter is assumed to remain loaded on an engine."""
TOKEN_PREFIX: Final = "p2pkv-"

Fraction = Annotated[float, Meta(ge=0, le=1)]
Positive = Annotated[float, Meta(gt=0)]
NonNegative = Annotated[float, Meta(ge=0)]
HeaderName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]{1,128}\Z")]


class Parameters(msgspec.Struct, rename="camel", dict=True):
    """Base class for llm-d plugins. A subclass's fields are populated from the plugin's ``parameters`` section in the
    policy file.
    """


class PrefixCacheScorer(Parameters):
    """Scores engines by the fraction of the prompt that they have cached, optionally blended with the absolute number
    of cached tokens.
    """

    match_length_weight: Fraction = 0.0
    match_length_scale_tokens: Positive = 8192

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        weight, scale = self.match_length_weight, self.match_length_scale_tokens
        return [
            (1.0 - weight) * fraction + weight * min(1.0, each.local / scale) ** 2
            for each, fraction in zip(candidates, PrefixCache().score(request, candidates), strict=True)
        ]


class LoadAwareScorer(Parameters):
    """Scores engines by queue length. The score falls linearly from 0.5 for an empty queue to 0 at ``threshold``
    waiting requests.
    """

    threshold: Positive = 128

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [0.5 * max(0.0, 1.0 - each.endpoint.waiting / self.threshold) for each in candidates]


class RunningRequestsScorer(Parameters):
    """Prefers the engines with the fewest running requests. Waiting requests are not counted."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return fewest_first([each.endpoint.running for each in candidates])


class ActiveRequestScorer(Parameters):
    """Prefers the engines with the fewest in-flight requests from this router."""

    idle_threshold: NonNegative = 0
    max_busy_score: Fraction = 1.0

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        counts = [each.endpoint.active for each in candidates]
        most = max(counts)
        return [1.0 if n <= self.idle_threshold else self.max_busy_score * (1.0 - n / most) for n in counts]


class TokenLoadScorer(Parameters):
    """Prefers the engines with the fewest tokens to prefill, counting both the engine's queued tokens and this
    request's uncached tokens.

    Time spent reading cached blocks from a peer or a disk is converted to the number of tokens that the engine could
    prefill in that time.
    """

    queue_threshold_tokens: Positive = 4 << 20

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [max(0.0, 1.0 - each.ttft_s / each.token_s / self.queue_threshold_tokens) for each in candidates]


class LoraAffinityScorer(Parameters):
    """Gives a score of 1 to engines to which this router recently sent a request for the same LoRA adapter, and 0.8 to
    all other engines.
    """

    def __post_init__(self) -> None:
        self._used: WeakKeyDictionary[Endpoint, dict[str, float]] = WeakKeyDictionary()

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        used = [self._used.get(each.endpoint, {}).get(request.model, -math.inf) for each in candidates]
        return [1.0 if request.now - at < ADAPTER_LOADED_S else 0.8 for at in used]

    def picked(self, request: Request, candidate: Candidate) -> None:
        models = candidate.endpoint.models
        if request.model in models and models[request.model].parent:
            used = self._used.get(candidate.endpoint, {}) | {request.model: request.now}
            self._used[candidate.endpoint] = {name: at for name, at in used.items() if name in models}


class PrefixAffinityFilter(Parameters):
    """Prefers the engines that have most of the prompt cached. The preference is dropped if these engines have a much
    longer queueing delay than the least busy engine.
    """

    affinity_threshold: Fraction = 0.8
    exploration_probability: Fraction = 0.0
    max_penalty_ms: NonNegative = msgspec.field(default=18_000, name="maxTTFTPenaltyMs")

    def prefer(self, request: Request, candidates: Sequence[Candidate]) -> Sequence[Candidate]:
        enough = self.affinity_threshold * max(1, request.tokens)
        cached = [each for each in candidates if each.local >= enough]
        if not cached or random.random() < self.exploration_probability:
            return candidates
        penalty_s = min(each.queue_s for each in cached) - min(each.queue_s for each in candidates)
        return candidates if 0 < self.max_penalty_ms < penalty_s * 1e3 else cached


_METRICS: Final[dict[str, Callable[[Endpoint], float]]] = {
    "active-requests": operator.attrgetter("active"),
    "running-requests": operator.attrgetter("load.running"),
    "waiting-queue": operator.attrgetter("load.waiting"),
    "kv-cache-utilization": operator.attrgetter("load.kv_usage"),
}


class Condition(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    """An upper limit on one of an engine's load metrics."""

    metric: Literal["active-requests", "running-requests", "waiting-queue", "kv-cache-utilization"]
    max_value: NonNegative


class UtilizationFilter(Parameters):
    """Prefers the engines whose load metrics are within all configured limits.

    If no engine qualifies, all engines are considered regardless of ``fallbackOnEmpty``, because this filter never
    sheds a request.
    """

    conditions: list[Condition]
    fallback_on_empty: bool = False

    def prefer(self, request: Request, candidates: Sequence[Candidate]) -> Sequence[Candidate]:
        return [
            each
            for each in candidates
            if all(_METRICS[limit.metric](each.endpoint) <= limit.max_value for limit in self.conditions)
        ]


class RandomPicker(Parameters):
    """Orders candidates uniformly at random, whatever their scores."""

    def order(self, candidates: Sequence[Candidate], scores: Sequence[float]) -> list[Candidate]:
        return random.sample(candidates, len(candidates))


class TokenConfig(msgspec.Struct):
    """Configures the HTTP header that carries the session token in both requests and responses."""

    header: HeaderName = "x-session-token"


class SessionSource(msgspec.Struct):
    """Where a session ID is read from: a header, or an attribute that another plugin derives from headers."""

    header: str = ""
    attribute: str = ""


class SessionIdConfig(msgspec.Struct, rename="camel"):
    """The sources of session IDs in order of priority, and how long an unused session is remembered."""

    sources: list[SessionSource] = []
    eviction_ttl_seconds: Positive = 300


@lru_cache(maxsize=4096)
def session_token(url: str) -> str:
    """Return the session affinity token that identifies an engine. The token is a hash of the engine's URL, so all
    routers compute the same value. It is only compared, never used as an address.
    """
    return TOKEN_PREFIX + hashlib.blake2s(url.encode(), digest_size=12).hexdigest()


class Sessions(Parameters):
    """Base class for session affinity plugins, which find the engine that previously served a session.

    The engine is identified by the session token that the client echoes from an earlier response. If the request has no
    valid token, the plugin looks up the session ID in this router's own session-to-engine table.
    """

    strategy: Literal["encoded_endpoint_header", "session_id"] = "encoded_endpoint_header"
    encoded_endpoint_header_config: TokenConfig = msgspec.field(default_factory=TokenConfig)
    session_id_config: SessionIdConfig = msgspec.field(default_factory=SessionIdConfig)

    def __post_init__(self) -> None:
        by_id = self.strategy == "session_id"
        self._token_header = "" if by_id else self.encoded_endpoint_header_config.header.lower()
        self._ttl_s = self.session_id_config.eviction_ttl_seconds if by_id else math.inf
        self._bindings: OrderedDict[bytes, tuple[str, float]] = OrderedDict()
        self.id_headers: list[str] = []
        """The headers that carry a session ID. They take precedence over the router's built-in session headers."""

    def _key(self, request: Request) -> bytes:
        session = next(filter(None, map(request.headers.get, self.id_headers)), request.session)
        # All sessions of an engine share its token, so the token must not become the ID of one session.
        if (token := self._token(request)) and session == session_hash(token):
            return b""
        return hashlib.blake2s(session.encode(errors="replace"), digest_size=16).digest() if session else b""

    def _token(self, request: Request) -> str:
        token = request.headers.get(self._token_header, "")
        return token if token.startswith(TOKEN_PREFIX) else ""

    def _bound(self, request: Request, candidates: Sequence[Candidate]) -> list[bool]:
        token = self._token(request)
        if token and any(bound := [session_token(each.endpoint.name) == token for each in candidates]):
            return bound
        url, used_at = self._bindings.get(self._key(request), ("", 0.0))
        return [each.endpoint.name == url and request.now - used_at <= self._ttl_s for each in candidates]

    def picked(self, request: Request, candidate: Candidate) -> None:
        if key := self._key(request):
            self._bindings[key] = candidate.endpoint.name, request.now
            self._bindings.move_to_end(key)
            if len(self._bindings) > SESSIONS_MAX:
                self._bindings.popitem(last=False)

    def response_headers(self, request: Request, candidate: Candidate) -> list[tuple[str, str]]:
        return [(self._token_header, session_token(candidate.endpoint.name))] if self._token_header else []


class SessionScorer(Sessions):
    """Gives a score of 1 to the engine that previously served the request's session, and 0 to all other engines."""

    def score(self, request: Request, candidates: Sequence[Candidate]) -> list[float]:
        return [float(bound) for bound in self._bound(request, candidates)]


class SessionFilter(Sessions):
    """Prefers the engine that previously served the request's session, regardless of scores."""

    def prefer(self, request: Request, candidates: Sequence[Candidate]) -> Sequence[Candidate]:
        return [each for each, bound in zip(candidates, self._bound(request, candidates), strict=True) if bound]
