"""Finds the engines, and keeps asking each for its models and its load.

An engine that does not answer, or sleeps, gets no requests. One without metrics does: the router counts what it sends.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import socket
import time
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from p2pkv.config import parse_address
from p2pkv.errors import ConfigError
from p2pkv.gossip.addresses import at
from p2pkv.scheduler.endpoint import PAUSE_S, Endpoint, Served, parse_endpoint
from p2pkv.scheduler.engine_client import FAILURES, EngineClient, reason, status_of
from p2pkv.scheduler.load import Load, read_load
from p2pkv.scheduler.reads import reads_of
from p2pkv.wire.peer import Address, Vitals

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
"""From one scrape of an engine to the next, in a small fleet."""
SCRAPES_PER_S: Final = 250
"""Of all engines together, because they share the event loop with requests: a larger fleet is scraped less often."""
MODELS_S: Final = 10.0
DNS_S: Final = 5.0
ANSWER_S: Final = 2.0
FOUND_S: Final = 0.1
STALE_S: Final = 10.0
"""An engine that was not heard for so long, and for three intervals between scrapes, gets no requests."""


class _Model(msgspec.Struct):
    id: str
    root: str | None = None
    parent: str | None = None
    max_model_len: int | None = None


class _Models(msgspec.Struct):
    data: list[_Model]


class Fleet:
    """On the event loop's thread.

    Args:
        settings: URLs; ``URL=NODE`` names the agent of an engine that does not say it.
        dns: ``name:port``, behind which there are more; "": nothing.
        vitals: what a node's agent has said of itself.

    Raises:
        ConfigError: something is no URL.
    """

    def __init__(
        self,
        settings: Iterable[str],
        client: EngineClient,
        *,
        dns: str = "",
        vitals: Callable[[int], Vitals | None] = lambda node: None,
    ) -> None:
        self.all = list({each.url: each for each in map(parse_endpoint, settings)}.values())
        self._dns = parse_address(dns, key="router.dns") if dns else None
        if not self.all and self._dns is None:
            hint = "p2pkv router --endpoint http://10.0.0.5:8000"
            raise ConfigError("there is no engine to send requests to", hint=hint)
        self._client = client
        self._vitals = vitals
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._looked_up = self._dns is None
        self._dns_fault = ""
        self._complete = False
        self._found: dict[str, list[Endpoint]] = {}
        self._found_at = -math.inf
        self._listed_at = -math.inf

    def start(self) -> None:
        """Begin to watch them."""
        for endpoint in self.all:
            self._tasks[endpoint.url] = asyncio.create_task(self._watch(endpoint))
        if self._dns is not None:
            self._tasks["dns"] = asyncio.create_task(self._find(*self._dns))

    async def stop(self) -> None:
        """End it."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def usable(self, model: str = "") -> list[Endpoint]:
        """Those that serve a model ("": any) and answer, as of the last tenth of a second. Not to be changed."""
        now = time.monotonic()
        if now >= self._found_at + FOUND_S:
            self._found_at = now
            self._found.clear()
        if model not in self._found:
            stale_at = now - max(STALE_S, 3 * self._look_s)
            awake = [each for each in self.all if each.seen_at > stale_at and not each.load.asleep]
            found = [each for each in awake if not model or model in each.models]
            if not found:
                return found  # names come from clients: only those that there are take memory
            self._found[model] = found
        return self._found[model]

    @property
    def complete(self) -> bool:
        """Every engine has been asked once: before that, those that were would get all requests."""
        self._complete = self._complete or (self._looked_up and all(each.asked for each in self.all))
        return self._complete

    @property
    def models(self) -> dict[str, Served]:
        """All that is served."""
        return {name: served for each in self.all for name, served in each.models.items()}

    @property
    def why_none(self) -> str:
        """For a request that no engine can take."""
        cause = next((f"{each.url} {each.fault}" for each in self.all if each.fault), self._dns_fault)
        return f"no engine answers: {cause}" if cause else "no engine answers"

    @property
    def _look_s(self) -> float:
        """From one scrape of an engine to the next."""
        return max(LOOK_S, len(self.all) / SCRAPES_PER_S)

    async def list_models(self) -> None:
        """Ask all for their models: an adapter may just have been loaded.

        Callers share a round, and rounds are as far apart as scrapes.
        """
        if "models" not in self._tasks or self._tasks["models"].done():
            self._tasks["models"] = asyncio.create_task(self._list_models())
        await asyncio.shield(self._tasks["models"])

    async def _list_models(self) -> None:
        async def ask(endpoint: Endpoint) -> None:
            with contextlib.suppress(*FAILURES):  # whoever watches it logs that
                await self._ask_models(endpoint)

        await asyncio.sleep(max(0.0, self._listed_at + self._look_s - time.monotonic()))
        self._listed_at = time.monotonic()
        await asyncio.gather(*map(ask, self.usable()))

    async def _find(self, name: str, port: int) -> None:
        """Watch those that are behind a name now. Where the look-up fails, the last answer stands."""
        found: dict[str, Endpoint] = {}
        while True:
            try:
                entries = await asyncio.get_running_loop().getaddrinfo(name, port, type=socket.SOCK_STREAM)
            except OSError as error:
                if not self._dns_fault:
                    self._dns_fault = f"{name} cannot be looked up ({error.strerror})"
                    log.warning("%s", self._dns_fault)
            else:
                self._dns_fault = ""
                urls = {f"http://{at(Address(str(entry[4][0]), port))}" for entry in entries}
                for url in found.keys() - urls:
                    self._tasks.pop(url).cancel()
                    self.all.remove(found.pop(url))
                for url in urls - {each.url for each in self.all}:
                    found[url] = Endpoint(url)
                    self.all.append(found[url])
                    self._tasks[url] = asyncio.create_task(self._watch(found[url]))
            self._looked_up = True
            await asyncio.sleep(DNS_S)

    async def _watch(self, endpoint: Endpoint) -> None:
        models_at = -math.inf
        priced: Vitals | None = None
        share = random.random()  # of the first interval: engines that were found together are not scraped together
        while True:
            try:
                # After a fault another engine may be there; without metrics this shows that it is alive.
                if endpoint.fault or time.monotonic() - models_at >= MODELS_S:
                    await self._ask_models(endpoint)
                    models_at = time.monotonic()
                    endpoint.seen_at = models_at
                fault = await self._ask_load(endpoint)
            except FAILURES as error:
                endpoint.failed(time.monotonic(), pause_s=max(PAUSE_S, 2 * self._look_s))  # beyond the next try
                fault = f"does not answer ({reason(error)})"
                if status_of(error) in (401, 403):
                    fault = "wants its API key: put it into the file that router.api_key_file names"
            if fault != endpoint.fault:
                log.log(logging.WARNING if fault else logging.INFO, "%s %s", endpoint.url, fault or "is well again")
            endpoint.fault, endpoint.asked = fault, True
            vitals = self._vitals(endpoint.node) if endpoint.node else None
            endpoint.draining = vitals is not None and vitals.draining
            if vitals is not None and vitals is not priced:
                endpoint.reads, priced = reads_of(vitals), vitals
            await asyncio.sleep(share * self._look_s)
            share = 1.0

    async def _ask_load(self, endpoint: Endpoint) -> str:
        """Returns what is wrong, or ""."""
        try:
            data = await self._client.get(f"{endpoint.url}/metrics", within_s=ANSWER_S)
        except FAILURES as error:
            if endpoint.fault:  # for the second time: what it said last is too old
                endpoint.load = Load(cache=endpoint.load.cache, tenant=endpoint.load.tenant)
            return f"has no /metrics ({reason(error)}), so only this router's requests count as its load"
        endpoint.take(read_load(data.decode("utf-8", "replace")), time.monotonic())
        if endpoint.load.asleep:
            return "sleeps"
        return "has requests and computes nothing, so it is the last choice" if endpoint.stalled else ""

    async def _ask_models(self, endpoint: Endpoint) -> None:
        data = await self._client.get(f"{endpoint.url}/v1/models", within_s=ANSWER_S)
        endpoint.models = {
            each.id: Served(each.root or each.id, each.parent or "", each.max_model_len)
            for each in msgspec.json.decode(data, type=_Models).data
        }
