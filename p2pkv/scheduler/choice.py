"""From a request's body to the engines that could answer it, the best first, and why."""

from __future__ import annotations

import asyncio
import heapq
import random
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import xxhash

from p2pkv.agent.http_types import Asked
from p2pkv.scheduler.endpoint import Endpoint, Served
from p2pkv.scheduler.fleet import Fleet
from p2pkv.scheduler.in_flight import InFlightPrompt, InFlightPrompts
from p2pkv.scheduler.observer import Observer
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.policy import Policy
from p2pkv.scheduler.predict import NOTHING, PrefixMatch, predict
from p2pkv.scheduler.tokens import Tokenizing

CONSIDERED: Final = 12
START_S: Final = 10.0
LOOK_S: Final = 0.05
SESSION: Final = ("x-session-id", "x-session-token")


class Chosen(NamedTuple):
    """Where a request goes: ``order`` has who is tried when one refuses."""

    request: Request
    match: PrefixMatch
    order: list[Candidate]


class Chooser:
    """On the event loop's thread."""

    def __init__(self, observer: Observer, fleet: Fleet, policy: Policy, tokenizing: Tokenizing) -> None:
        self.fleet = fleet
        self.tokenizing = tokenizing
        self._observer = observer
        self._policy = policy
        self._in_flight = InFlightPrompts()

    @property
    def informed(self) -> bool:
        """It knows the engines and what they have."""
        return self.fleet.complete and self._observer.caught_up

    async def wait_informed(self) -> None:
        """A request that comes before that waits, but not for long."""
        until = time.monotonic() + START_S
        while not self.informed and time.monotonic() < until:
            await asyncio.sleep(LOOK_S)

    async def choose(
        self, path: str, body: dict[str, Any], headers: Mapping[str, str], engines: Sequence[Endpoint]
    ) -> Chosen:
        """Order engines, one at least, that serve the request's model."""
        tokens = await self.tokenizing.of(path, body, headers.get("authorization", ""), engines)
        now, match = time.monotonic(), NOTHING
        if tokens.packed:
            match = self._observer.look(cache_of(engines, body), tokens.packed)
            if in_flight := self._in_flight.longest(match.keys, match.reach, now):
                match = match._replace(in_flight=in_flight)
        session = next((xxhash.xxh3_64_hexdigest(headers[name].encode()) for name in SESSION if name in headers), "")
        request = Request(model_of(body), tokens.length, len(match.keys), session, now)
        return Chosen(request, match, ordered(self._policy, engines, request, match))

    def picked(self, chosen: Chosen, candidate: Candidate) -> InFlightPrompt | None:
        """The request goes there. Returns its prompt as in flight; None: the index has all of it."""
        self._policy.picked(chosen.request, candidate)
        keys, known = chosen.match.keys, chosen.match.reach
        return self._in_flight.add(candidate.endpoint, keys, known) if len(keys) > known else None

    def why(self, chosen: Chosen, candidate: Candidate) -> str:
        """Why a request went there, and how old the news of that engine and its agent were."""
        endpoint = candidate.endpoint
        age_s = max(chosen.request.now - endpoint.seen_at, self._observer.age_s(endpoint.node))
        return (
            f"local={candidate.local} pulled={candidate.pulled} read_ms={candidate.read_s * 1e3:.0f}"
            f" queue_ms={candidate.queue_s * 1e3:.0f} ttft_ms={candidate.ttft_s * 1e3:.0f} age_ms={age_s * 1e3:.0f}"
        )


def model_of(body: dict[str, Any]) -> str:
    """The model that a request names, or ""."""
    model = body.get("model")
    return model if isinstance(model, str) else ""


def cache_of(engines: Sequence[Endpoint], body: dict[str, Any]) -> Asked:
    """The names under which these engines keep a request's blocks."""
    engine = next((each for each in engines if each.load.cache), engines[0])
    name, salt = model_of(body), body.get("cache_salt")
    served = engine.models.get(name) or next(iter(engine.models.values()), Served(name))
    return Asked(
        model=engine.load.cache or engine.models.get(served.parent, served).root,
        tenant_id=engine.load.tenant or None,
        lora_name=name if served.parent else None,
        lora_path=served.root if served.parent else None,
        cache_salt=salt if isinstance(salt, str) else None,
    )


def ordered(policy: Policy, engines: Sequence[Endpoint], request: Request, match: PrefixMatch) -> list[Candidate]:
    """Engines by a policy, the best first; those that have just failed come last."""
    engines = policy.keep(request, engines)
    if len(engines) > CONSIDERED and policy.by_cache_and_load:
        engines = _considered([each for each in engines if each.paused_until <= request.now] or engines, match)
    order = policy.order(request, predict(engines, request, match))
    return sorted(order, key=lambda each: request.now < each.endpoint.paused_until)


def _considered(engines: Sequence[Endpoint], match: PrefixMatch) -> list[Endpoint]:
    """Half of them for what they have, the others for how little they have to do; of equal holders, the idlest."""
    turn = random.randrange(len(engines))
    idlest = sorted(
        [*engines[turn:], *engines[:turn]], key=lambda each: each.load.waiting + each.load.running + each.active
    )
    idlest_at: dict[int, Endpoint] = {}
    for each in idlest:
        idlest_at.setdefault(each.node, each)
    holders = filter(match.nodes.__contains__, idlest_at)  # the idlest first, and nlargest keeps the order of equals
    few = [idlest_at[node] for node in heapq.nlargest(CONSIDERED // 2, holders, key=match.nodes.__getitem__)]
    if match.in_flight is not None and match.in_flight[0] in engines:
        few.append(match.in_flight[0])
    return list(dict.fromkeys([*few, *idlest[:CONSIDERED]]))[:CONSIDERED]
