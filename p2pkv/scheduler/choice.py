"""From a request's body to the engines that could answer it, the best first, and why."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import xxhash

from p2pkv.agent.http_types import Asked
from p2pkv.scheduler.coming import Coming, Note
from p2pkv.scheduler.endpoint import Endpoint, Served
from p2pkv.scheduler.fleet import Fleet
from p2pkv.scheduler.observer import Observer
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.policy import Policy
from p2pkv.scheduler.predict import NOTHING, Outlook, predict
from p2pkv.scheduler.tokens import Tokenizing

CONSIDERED: Final = 12
START_S: Final = 10.0
LOOK_S: Final = 0.05
SESSION: Final = ("x-session-id", "x-session-token")


class Chosen(NamedTuple):
    """Where a request goes: ``order`` has who is tried when one refuses."""

    request: Request
    outlook: Outlook
    order: list[Candidate]


class Chooser:
    """On the event loop's thread."""

    def __init__(self, observer: Observer, fleet: Fleet, policy: Policy, tokenizing: Tokenizing) -> None:
        self.fleet = fleet
        self.tokenizing = tokenizing
        self._observer = observer
        self._policy = policy
        self._coming = Coming()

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
        now, outlook = time.monotonic(), NOTHING
        if tokens.packed:
            outlook = self._observer.look(cache_of(engines, body), tokens.packed)
            if coming := self._coming.longest(outlook.keys, outlook.reach, now):
                outlook = outlook._replace(coming=coming)
        session = next((xxhash.xxh3_64_hexdigest(headers[name].encode()) for name in SESSION if name in headers), "")
        request = Request(model_of(body), tokens.length, len(outlook.keys), session, now)
        return Chosen(request, outlook, ordered(self._policy, engines, request, outlook))

    def picked(self, chosen: Chosen, candidate: Candidate) -> Note | None:
        """The request goes there. Returns the note of what it computes that nobody has."""
        self._policy.picked(chosen.request, candidate)
        keys, known = chosen.outlook.keys, chosen.outlook.reach
        return self._coming.add(candidate.endpoint, keys, known) if len(keys) > known else None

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


def ordered(policy: Policy, engines: Sequence[Endpoint], request: Request, outlook: Outlook) -> list[Candidate]:
    """Engines by a policy, the best first; those that have just failed come last."""
    engines = policy.keep(request, engines)
    if len(engines) > CONSIDERED and policy.by_cache_and_load:
        engines = _considered([each for each in engines if each.paused_until <= request.now] or engines, outlook)
    order = policy.order(request, predict(engines, request, outlook))
    return sorted(order, key=lambda each: request.now < each.endpoint.paused_until)


def _considered(engines: Sequence[Endpoint], outlook: Outlook) -> list[Endpoint]:
    """Half of them for what they have, the others for how little they have to do; among equals, any."""
    turn = random.randrange(len(engines))
    idlest = sorted(
        [*engines[turn:], *engines[:turn]], key=lambda each: each.load.waiting + each.load.running + each.active
    )
    idlest_at = {each.node: each for each in reversed(idlest)}
    few = list(itertools.islice((idlest_at[node] for node in outlook.nodes if node in idlest_at), CONSIDERED // 2))
    if outlook.coming is not None and outlook.coming[0] in engines:
        few.append(outlook.coming[0])
    return list(dict.fromkeys([*few, *idlest[:CONSIDERED]]))[:CONSIDERED]
