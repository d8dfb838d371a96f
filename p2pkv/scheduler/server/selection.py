"""Finds the engines that may serve a request: by its model, its stored response, their roles and a gateway's subset."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.handoff import can_prefill_ahead, is_one_sequence, own_handshake
from p2pkv.scheduler.requests.routes import RESUME_ROUTES, WAKE_UP, stored_response_id
from p2pkv.scheduler.routing.disaggregation import Transfer
from p2pkv.scheduler.routing.placement import Engines, by_role, same_weights
from p2pkv.scheduler.routing.predict import NO_MATCH
from p2pkv.scheduler.server.traffic import NO_ENGINE, Refused, Traffic

NAME_MAX: Final = 200
UNREADABLE: Final = "send uncompressed UTF-8 JSON"


class EngineSelection:
    """The engines that may serve one request.

    Args:
        only: the addresses that a gateway allows, or None. An IP address alone allows all of its ports.
        has_sidecar: True if a gateway forwards the request, and llm-d's sidecar runs the engines' handshake.

    Attributes:
        stateful: True if the request refers to a stored Responses API response, which exists on only one engine.
        found: the result of :meth:`find`.
    """

    def __init__(self, traffic: Traffic, body: RequestBody, only: Collection[str] | None, has_sidecar: bool) -> None:
        self._traffic = traffic
        self._fleet = traffic.chooser.fleet
        self._body = body
        self._only = None if only is None else frozenset(only)
        self._has_sidecar = has_sidecar
        self._response_id = stored_response_id(body.path) or body.json.string("previous_response_id")
        self.stateful = bool(self._response_id)
        self._owner: Endpoint | None = None
        self.found = Engines([])
        self._transfers: list[Transfer] | None = None

    @property
    def restriction(self) -> Hashable:
        """A value that is equal for requests whose engines are limited in the same way, apart from their model."""
        return self._only, self._owner

    async def find(self, authorization: str) -> Engines:
        """Return the request's engines, of which at least one is a decoder.

        Raises:
            Refused: no engine can take the request, or it tries to pair engines itself.
        """
        traffic, fleet, body = self._traffic, self._fleet, self._body
        if fleet.disaggregated:
            if body.unreadable:
                raise traffic.refuse(400, f"cannot read the request's body: {UNREADABLE}")
            if field := own_handshake(body):
                raise traffic.refuse(400, f"the router pairs prefillers with decoders itself: remove {field!a}")
        if authorization:
            await fleet.list_with_key(authorization)
        listed, spare = await fleet.candidates(None if body.unreadable else body.model)
        engines = self._narrow(listed, spare)
        if body.path == WAKE_UP or body.path in RESUME_ROUTES:
            wakes = body.path == WAKE_UP
            suspended = [engine for engine in fleet.all if engine.load.asleep and engine.in_sleep_mode == wakes]
            if suspended:
                engines = self._within_subset(Engines(suspended))
        if not engines.decoders:
            if body.unreadable and fleet.reachable:
                raise traffic.refuse(400, f"cannot read the request's model: {UNREADABLE}")
            if listed and fleet.disaggregated and self._only is None:
                raise traffic.refuse(503, f"the model {_name(body.model)} needs both a prefiller and a decoder")
            raise unavailable(traffic, body.model) or traffic.refuse(
                404, f"no engine serves the model {_name(body.model)}"
            )
        if self._response_id:
            everywhere = [*engines.decoders, *engines.spare]
            self._owner = await traffic.responses.owner(self._response_id, everywhere, authorization)
            if self._owner is not None:
                engines = engines._replace(decoders=[self._owner], spare=())
        self.found = engines
        return engines

    def current(self) -> Engines:
        """Return the request's engines as they are now, after it has waited. There may be no decoder."""
        if self._body.model and self._owner is None:
            listed, spare = self._fleet.known_candidates(self._body.model)
            if listed and (engines := self._narrow(listed, spare)).decoders:
                return engines
        return self.found._replace(decoders=[engine for engine in self.found.decoders if engine.takes_requests])

    def _narrow(self, listed: Sequence[Endpoint], spare: Sequence[Endpoint]) -> Engines:
        engines = self._within_subset(by_role(listed, spare))
        if not engines.prefillers and not self._lacks_prefillers():
            return engines
        if self._transfers is None:
            self._transfers = _transfers(self._body, self._traffic.settings.handoff)
        engines = engines._replace(transfers=self._transfers, assume_nixl=self._traffic.settings.handoff == "nixl")
        pairable = engines.pairable(self._body.model)
        if len(pairable.decoders) < len(engines.decoders):
            unused = next(each for each in engines.decoders if each not in pairable.decoders)
            self._traffic.report("unpaired", f"decoder {unused.url} gets no requests: no prefiller has its weights")
        return self._without_unsafe_nixl(pairable) if self._has_sidecar else pairable

    def _without_unsafe_nixl(self, engines: Engines) -> Engines:
        """Rule out NIXL's handshake while the model has several versions. A gateway may retry on any engine, even one
        that the router did not list, and that engine's sidecar would load and cache the same prefiller's KV.
        """
        if Transfer.NIXL not in engines.transfers:
            return engines
        if not any(engines.supports(each, Transfer.NIXL, NO_MATCH) for each in engines.prefillers):
            return engines
        model = self._body.model
        serving = [each for each in self._fleet.all if model in each.models]
        if not serving or same_weights(serving, model):
            return engines
        message = f"NIXL handoffs behind the gateway are paused: the engines of {_name(model)} have different weights"
        self._traffic.report("weights", message)
        return engines._replace(transfers=[each for each in engines.transfers if each is not Transfer.NIXL])

    def _lacks_prefillers(self) -> bool:
        """Return whether the model should have prefillers, unlike a flat pool that shares the router with others."""
        if not self._fleet.disaggregated:
            return False
        prefillers, model = [each for each in self._fleet.all if each.is_prefiller], self._body.model
        return not prefillers or any(model in each.models or not each.models for each in prefillers)

    def _within_subset(self, engines: Engines) -> Engines:
        if (only := self._only) is None:
            return engines
        decoders, spare = (
            [each for each in some if each.address in only or each.host in only]
            for some in (engines.decoders, engines.spare)
        )
        return engines._replace(decoders=decoders or spare, spare=spare if decoders else ())


def _transfers(body: RequestBody, setting: str) -> list[Transfer]:
    """Return the ways in which a request can be handed off, given the value of ``router.handoff``."""
    transfers = [] if body.prompt is None else [Transfer.BOOTSTRAP]
    if can_prefill_ahead(body):
        transfers += [Transfer.NIXL] if setting != "cell" and is_one_sequence(body) else []
        transfers += [Transfer.CELL] if setting != "nixl" else []
    return transfers


def unavailable(traffic: Traffic, model: str) -> Refused | None:
    """Return a 503 error if ``model`` is unavailable now but may be served later, and None otherwise. Clients retry
    after a 503, but not after a 404.
    """
    fleet = traffic.chooser.fleet
    if not model or fleet.has_served(model) or not fleet.reachable:
        return traffic.refuse(503, NO_ENGINE)
    if fleet.starting is not None:
        message = f"no engine serves the model {_name(model)} yet, and an engine has not responded so far"
        return traffic.refuse(503, message)
    return None


def _name(model: str) -> str:
    return repr(model[:NAME_MAX])
