"""Discovers the engines, and probes each engine for its models and its load.

An engine that fails its probes receives only requests that no other engine can take. An engine without metrics is used
normally, with the router's own request count as its load.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from p2pkv.config import expand_ports, parse_addresses
from p2pkv.errors import ConfigError
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.scheduler.engines.aborts import STOPPING_S
from p2pkv.scheduler.engines.client import FAILURES, NOT_CONNECTED, EngineClient, decode_response, reason, status_of
from p2pkv.scheduler.engines.endpoint import PAUSE_S, SLOW_PROBE_S, Endpoint, ServedModel, parse_endpoint
from p2pkv.scheduler.engines.load import EngineLoad, read_load
from p2pkv.scheduler.engines.missing_ranks import MissingRanks
from p2pkv.scheduler.engines.pauses import probe_paused, probe_stopping
from p2pkv.scheduler.engines.read_rates import reads_of
from p2pkv.wire.peer import Address, NodeStats

log = logging.getLogger(__name__)

SCRAPE_INTERVAL_S: Final = 0.5
"""Minimum interval in seconds between metrics scrapes of one engine. Large fleets use a longer interval, to keep the
total scrape rate within ``SCRAPES_PER_S``.
"""
SCRAPES_PER_S: Final = 250
"""Maximum number of metrics scrapes per second across all engines. Scrapes are limited because they share the event
loop with inference requests.
"""
MODELS_INTERVAL_S: Final = 10.0
DNS_INTERVAL_S: Final = 5.0
RANKS_INTERVAL_S: Final = 5.0
MODELS_TIMEOUT_S: Final = 30.0
METRICS_TIMEOUT_S: Final = 5.0
RELIST_TIMEOUT_S: Final = 2.0
"""Timeout in seconds for refreshing an engine's ``/v1/models`` list while a request for an unknown model is waiting."""
NAMES_MAX: Final = 1_024
"""Maximum size of each of the router's two sets of remembered model names. One set holds the base models that engines
have listed in the past. The other holds names that an engine served although they were missing from its ``/v1/models``
list.
"""
NEEDS_KEY: Final = "requires an API key to list its models: put the key in the file named by router.api_key_file"
LISTING_CACHE_S: Final = 0.1
STALE_S: Final = 10.0
"""Seconds without a response after which an engine is used only as a fallback. The threshold is raised to three metrics
scrape intervals if that is longer.
"""


class _Model(msgspec.Struct):
    id: str
    owned_by: str | None = None
    root: str | None = None
    parent: str | None = None
    max_model_len: int | None = None


class _Models(msgspec.Struct):
    data: list[_Model]


class Candidates(NamedTuple):
    """The engines that can serve a request. Engines in ``spare`` are tried only after all engines in ``preferred``."""

    preferred: list[Endpoint]
    spare: list[Endpoint]


class Fleet:
    """The set of engines that a router sends requests to. Must be used from the event loop thread.

    Args:
        settings: the engines' URLs. The form ``URL=NODE`` also gives the node id of the engine's agent, for engines
            that do not report that id. Here and in the DNS names, each port of a range is an engine.
        dns: a ``name:port`` that resolves to additional engines, or "".
        prefillers: the URLs of the engines that only compute prompts. They may also be in ``settings``.
        prefill_dns: a ``name:port`` that resolves to additional prefillers, or "". ``dns`` may resolve to them too.
        ranks: whether to track each data-parallel rank of an engine.
        node_stats: a callback that takes a node id and returns the latest statistics of that node's agent.
        is_alive: a callback that takes a node id and returns whether that node's agent is alive.

    Raises:
        ConfigError: a URL is invalid, or no engine is configured.
    """

    def __init__(
        self,
        settings: Iterable[str],
        client: EngineClient,
        *,
        dns: str = "",
        prefillers: Iterable[str] = (),
        prefill_dns: str = "",
        ranks: bool = True,
        node_stats: Callable[[int], NodeStats | None] = lambda node: None,
        is_alive: Callable[[int], bool] = lambda node: True,
    ) -> None:
        listed = list(map(parse_endpoint, expand_ports(settings, key="the list of engines")))
        listed_prefillers = list(map(parse_endpoint, expand_ports(prefillers, key="the list of prefillers")))
        self.all = list({each.url: each for each in (*listed, *listed_prefillers)}.values())
        self._prefiller_urls = {each.url for each in listed_prefillers}
        for each in listed_prefillers:
            each.listed_as_prefiller = True
        names = {"router.dns": dns, "router.prefill_dns": prefill_dns}
        self._dns: dict[tuple[str, str], list[int]] = {}  # the ports, by setting and name
        for key, text in names.items():
            for name, port in parse_addresses(text, key=key):
                self._dns.setdefault((key, name), []).append(port)
        self._has_prefill_dns = bool(prefill_dns)
        if not self.all and not self._dns:
            hint = "p2pkv router --endpoint http://10.0.0.5:8000"
            raise ConfigError("the router has no engine to send requests to", hint=hint)
        self._client = client
        self._log = LimitedLog(log)
        self._ranks = ranks
        self._node_stats = node_stats
        self._is_alive = is_alive
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._looked_up = not self._dns
        self._dns_faults: dict[str, str] = {}
        self.missing_ranks = MissingRanks()
        self._complete = False
        self._cached: dict[str, Candidates] = {}
        self._unlisted_served: set[str] = set()
        self._base_models: set[str] = set()
        self._cached_at = -math.inf
        self._listed_at = -math.inf

    def start(self) -> None:
        """Start probing the engines and resolving the DNS name."""
        for endpoint in self.all:
            self._tasks[endpoint.url] = asyncio.create_task(self._watch(endpoint))
        self._tasks["ranks"] = asyncio.create_task(self._watch_ranks())
        if self._dns:
            self._tasks["dns"] = asyncio.create_task(self._watch_dns())

    async def stop(self) -> None:
        """Cancel all engine probes and DNS lookups."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def usable(self, model: str = "") -> list[Endpoint]:
        """Return the engines that serve ``model``, take requests, and have responded recently. They may be paused.
        An empty ``model`` matches all engines.

        The returned list is cached and must not be modified.
        """
        return self._listing(model).preferred

    async def candidates(self, model: str | None) -> Candidates:
        """Return the engines to try for a request. ``model`` is "" if the request names no model, and None if the
        request body cannot be read. An unknown model causes a refresh of the engines' model lists.
        """
        if model and not any(self._listing_with_adapter(model)) and model not in self._unlisted_served and self.models:
            await self.list_models()
        return self.known_candidates(model)

    def known_candidates(self, model: str | None) -> Candidates:
        """Return :meth:`candidates` from the model lists as they are now."""
        if model is not None:
            found = self._listing_with_adapter(model)
            if not any(found) and (base := model.partition(":")[0]):
                found = self._listing(base)
            if any(found):
                return found if found.preferred else Candidates(found.spare, [])
            if model in self.models:  # its engines are asleep
                return found
        # An engine may load an adapter on demand, or accept any name. It must not answer for another engine's model.
        other_model = (
            len({each.base_model for each in self.all if each.models}) > 1
            or model in self._base_models
            or (self.starting is not None and model not in self._unlisted_served)
        )
        engines = [engine for engine in self.all if not engine.down and engine.takes_requests]
        unlisted = [each for each in engines if not each.models]
        others = [each for each in engines if each.models and (each.checks_model_name or not other_model)]
        return Candidates(unlisted, others) if unlisted else Candidates(others, [])

    def has_served(self, model: str) -> bool:
        """Return whether any engine currently lists ``model``, or has listed it as its base model in the past."""
        return model in self._base_models or model in self.models

    def _listing_with_adapter(self, model: str) -> Candidates:
        """Return the engines that serve ``model`` and take requests. ``model`` may also name a LoRA adapter in
        SGLang's ``base:adapter`` form.
        """
        found = self._listing(model)
        base, _, adapter = model.partition(":")
        if any(found) or not adapter:
            return found
        preferred, spare = self._listing(adapter)
        if base in self._base_models:
            preferred, spare = ([each for each in some if base in each.models] for some in (preferred, spare))
        return Candidates(preferred, spare)

    def served_unlisted(self, model: str) -> None:
        """Record that an engine served a model name that is missing from its ``/v1/models`` list. Later requests for
        this name do not wait for the model lists to be refreshed.
        """
        if len(self._unlisted_served) >= NAMES_MAX:
            self._unlisted_served.clear()
        self._unlisted_served.add(model)

    def _listing(self, model: str) -> Candidates:
        """Return the engines whose model list contains ``model`` and that take requests. The result is cached
        for up to ``LISTING_CACHE_S`` seconds.
        """
        now = time.monotonic()
        if now >= self._cached_at + LISTING_CACHE_S:
            self._cached_at = now
            self._cached.clear()
        if model not in self._cached:
            stale_at = now - max(STALE_S, 3 * self._scrape_interval_s)
            found = Candidates([], [])
            for each in self.all:
                if each.takes_requests and (not model or model in each.models):
                    (found.preferred if each.seen_at > stale_at else found.spare).append(each)
            if not found.preferred:
                return found  # clients choose the names, so only those that are served take memory
            self._cached[model] = found
        return self._cached[model]

    @property
    def complete(self) -> bool:
        """Whether the initial probe of every engine has finished or is overdue. If the router did not wait for this, it
        would send all early requests to the first engine that answered.
        """
        if not self._complete:
            now = time.monotonic()
            self._complete = self._looked_up and all(each.asked or each.paused(now) for each in self.all)
        return self._complete

    @property
    def reachable(self) -> bool:
        """Whether at least one engine is reachable and takes requests, even if it is paused."""
        return any(not engine.down and engine.takes_requests for engine in self.all)

    @property
    def starting(self) -> Endpoint | None:
        """An engine that has not yet responded to any probe, or None if all have. The models of such an engine are
        unknown, so it might serve any model.
        """
        return next((each for each in self.all if each.seen_at == -math.inf), None)

    @property
    def models(self) -> dict[str, ServedModel]:
        """All models that the engines list, by name. If several engines list a model, the entry comes from the engine
        with the largest context length.
        """
        engines = sorted(self.all, key=lambda each: each.context_tokens)
        return {name: served for each in engines for name, served in each.models.items()}

    @property
    def faults(self) -> list[str]:
        """One message for each engine that currently has a problem, each DNS name that cannot be resolved, and each
        gap in the data-parallel ranks.
        """
        return [
            *(f"engine {each.url} {each.fault}" for each in self.all if each.fault),
            *self._dns_faults.values(),
            *(gap.message for gap in self.missing_ranks.gaps.values()),
        ]

    @property
    def disaggregated(self) -> bool:
        """Whether the settings name prefillers, or an engine reports that it only prefills or only decodes."""
        return (
            bool(self._prefiller_urls)
            or self._has_prefill_dns
            or any(each.mode in ("prefill", "decode") for each in self.all)
        )

    @property
    def why_none(self) -> str:
        """The reason for a failed readiness probe. It names an engine, so it is not for API responses."""
        return ": ".join(["no engine is available", *self.faults[:1]])

    @property
    def _scrape_interval_s(self) -> float:
        """The interval between metrics scrapes of one engine, which grows with the size of the fleet."""
        return max(SCRAPE_INTERVAL_S, len(self.all) / SCRAPES_PER_S)

    def list_models(self) -> asyncio.Future[None]:
        """Refresh every usable engine's model list, to discover LoRA adapters that were loaded or moved. Return a
        future that completes with the refresh.

        Concurrent callers share one refresh. Refreshes are at least one metrics scrape interval apart.
        """
        if "models" not in self._tasks or self._tasks["models"].done():
            self._tasks["models"] = asyncio.create_task(self._list_models())
        return asyncio.shield(self._tasks["models"])

    async def _list_models(self) -> None:
        await asyncio.sleep(max(0.0, self._listed_at + self._scrape_interval_s - time.monotonic()))
        self._listed_at = time.monotonic()
        await asyncio.gather(*map(self._try_listing, self.usable()))

    async def list_with_key(self, authorization: str, *, is_accepted: bool = False) -> None:
        """Use a client's credentials to list the models of engines that need an API key. The key is not stored.
        ``is_accepted`` says that some engine is known to accept it.
        """
        due = time.monotonic() - MODELS_INTERVAL_S
        engines = [engine for engine in self.usable() if engine.needs_key and engine.listed_at < due]
        if engines and not is_accepted:  # a wrong key costs one request, not one for each engine
            sample = engines.pop(random.randrange(len(engines)))
            is_accepted = await self._try_listing(sample, authorization)
        if is_accepted:
            await asyncio.gather(*(self._try_listing(engine, authorization) for engine in engines))

    async def _try_listing(self, endpoint: Endpoint, authorization: str = "") -> bool:
        try:
            await self._fetch_models(endpoint, RELIST_TIMEOUT_S, authorization)
        except FAILURES:  # its own probe reports that
            return False
        self._cached.clear()
        return True

    async def _watch_dns(self) -> None:
        """Periodically resolve the DNS names, and add or remove engines to match the resolved addresses. A failed
        lookup leaves that name's engines unchanged.
        """
        found: dict[str, Endpoint] = {}
        resolved: dict[tuple[str, str], set[str]] = {}
        while True:
            for (key, name), ports in self._dns.items():
                resolved[key, name] = await self._resolve(name, ports) or resolved.get((key, name), set())
            urls = set[str]().union(*resolved.values())
            for url in found.keys() - urls:
                self._tasks.pop(url).cancel()
                self.all.remove(found.pop(url))
            for url in urls - {each.url for each in self.all}:
                found[url] = Endpoint(url)
                self.all.append(found[url])
                self._tasks[url] = asyncio.create_task(self._watch(found[url]))
            prefillers = self._prefiller_urls.union(
                *(named for (key, _), named in resolved.items() if key == "router.prefill_dns")
            )
            for each in self.all:
                each.listed_as_prefiller = each.url in prefillers
            self._looked_up = True
            await asyncio.sleep(DNS_INTERVAL_S)

    async def _resolve(self, name: str, ports: Sequence[int]) -> set[str]:
        """Return the URLs of the engines behind a DNS name. The result is empty if the lookup fails."""
        try:
            entries = await asyncio.get_running_loop().getaddrinfo(name, ports[0], type=socket.SOCK_STREAM)
        except OSError as error:
            if name not in self._dns_faults:
                self._dns_faults[name] = f"cannot resolve {name} ({error.strerror})"
                log.warning("%s", self._dns_faults[name])
            return set()
        self._dns_faults.pop(name, None)
        hosts = {str(entry[4][0]) for entry in entries}
        if len(hosts) == 1 and not self._looked_up:
            log.warning(
                "%s resolves to only one address; if several engines are behind it, make it a headless Service", name
            )
        return {f"http://{format_address(Address(host, port))}" for host in hosts for port in ports}

    async def _watch_ranks(self) -> None:
        """Periodically look for data-parallel ranks whose ports the router was not given."""
        while True:
            await asyncio.sleep(RANKS_INTERVAL_S)
            for gap in self.missing_ranks.update(self.all, time.monotonic()):
                log.warning("%s", gap.message)

    async def _watch(self, endpoint: Endpoint) -> None:
        listed_at = -math.inf
        fraction = random.random()  # jitter the first interval, so that engines found together are not scraped together
        while True:
            try:
                fault = ""
                # After a fault another engine may have the address. Without metrics, this is the health check.
                if endpoint.fault or time.monotonic() - listed_at >= MODELS_INTERVAL_S:
                    fault, listed_at = await self._probe_models(endpoint), time.monotonic()
                fault = await self._probe_load(endpoint) or fault
                endpoint.down = False
            except FAILURES as error:
                for each in (endpoint, *endpoint.ranks):
                    each.on_scrape()
                    each.memory.forget_metrics()
                endpoint.down = isinstance(error, NOT_CONNECTED) or not isinstance(error, TimeoutError)
                if endpoint.down:
                    endpoint.on_down()
                pause_s = max(PAUSE_S, 2 * self._scrape_interval_s)  # beyond the next try
                endpoint.failed(time.monotonic(), pause_s=pause_s)
                fault = f"does not respond ({reason(error)})"
            if fault != endpoint.fault:
                log.log(logging.WARNING if fault else logging.INFO, "engine %s %s", endpoint.url, fault or "is healthy")
            endpoint.fault, endpoint.asked, endpoint.probe_started_at = fault, True, math.inf
            for each in (endpoint, *endpoint.ranks):
                self._read_agents(each)
            await asyncio.sleep(fraction * self._scrape_interval_s)
            fraction = 1.0

    def _read_agents(self, endpoint: Endpoint) -> None:
        """Update what gossip reports about the agents of an engine or a rank."""
        endpoint.draining = any(each is not None and each.draining for each in map(self._node_stats, endpoint.nodes))
        stats = self._node_stats(endpoint.node) if endpoint.node else None
        if stats is not None and stats is not endpoint.agent_stats:
            endpoint.reads, endpoint.agent_stats = reads_of(stats), stats

    async def _probe_models(self, endpoint: Endpoint) -> str:
        """Refresh an engine's model list. Return a description of the problem if the engine responded with a 4xx status
        or an invalid list, and "" otherwise.

        Raises:
            aiohttp.ClientError, OSError, ValueError: the engine did not respond, or is not serving yet.
        """
        fault, endpoint.probe_started_at = "", time.monotonic()
        try:
            await self._fetch_models(endpoint, MODELS_TIMEOUT_S)
        except FAILURES as error:
            if not isinstance(error, msgspec.DecodeError) and not 400 <= status_of(error) < 500:
                raise
            fault = f"does not list its models ({reason(error)})"
            if status_of(error) in (401, 403):
                fault = NEEDS_KEY
        if time.monotonic() - endpoint.probe_started_at >= SLOW_PROBE_S:
            text = f"engine {endpoint.url} took over {SLOW_PROBE_S:g} s for /v1/models, and was ranked last meanwhile"
            self._log.emit("slow", endpoint.url, text, logging.WARNING)
        endpoint.needs_key = fault == NEEDS_KEY
        endpoint.seen_at, endpoint.probe_started_at, endpoint.down = time.monotonic(), math.inf, False
        return fault

    async def _probe_load(self, endpoint: Endpoint) -> str:
        """Scrape an engine's metrics. Return a description of the engine's problem, or "" if the engine is healthy.

        Raises:
            aiohttp.ClientError, ConnectionRefusedError: no connection to the engine could be established.
        """
        if not endpoint.fault:  # otherwise its listing has just shown that it responds
            endpoint.probe_started_at = time.monotonic()
        path = "/prometheus/metrics" if endpoint.kind == "tensorrt_llm" else "/metrics"
        began, slow = time.monotonic(), f"takes over {SLOW_PROBE_S:g} s for {path}, so its load is outdated or unknown"
        try:
            data = await self._client.get(endpoint.url + path, within_s=METRICS_TIMEOUT_S)
        except NOT_CONNECTED:
            raise
        except FAILURES as error:
            endpoint.failed_scrapes += 1
            for each in (endpoint, *endpoint.ranks):
                each.on_scrape()
            if endpoint.failed_scrapes > 1:  # its last report is too old
                last = endpoint.load
                endpoint.load = EngineLoad(cache=last.cache, tenant=last.tenant, rank_numbers=last.rank_numbers)
                endpoint.memory.forget_metrics()
                endpoint.ranks.clear()
            endpoint.check_agents(self._is_alive, time.monotonic())
            if isinstance(error, TimeoutError):
                return slow
            endpoint.probe_started_at = math.inf
            if await self._update_pause(endpoint, in_sleep_mode=False):
                return _describe_pause(endpoint)
            return f"has no {path} ({reason(error)}), so only this router's requests count as its load"
        endpoint.failed_scrapes, endpoint.probe_started_at = 0, math.inf
        # The lower threshold for recovery keeps an engine near the limit from filling the log.
        is_slow = time.monotonic() - began >= (SLOW_PROBE_S / 2 if endpoint.fault == slow else SLOW_PROBE_S)
        load = read_load(data.decode("utf-8", "replace"))
        is_paused = await self._update_pause(endpoint, in_sleep_mode=load.asleep)
        endpoint.take(load._replace(asleep=is_paused), time.monotonic())
        if self._ranks:
            endpoint.update_ranks(time.monotonic())
        for each in (endpoint, *endpoint.ranks):
            each.check_agents(self._is_alive, time.monotonic())
        if is_paused:
            return _describe_pause(endpoint)
        if time.monotonic() < endpoint.stopping_until:
            return "is shutting down, so it is the last choice"
        if endpoint.stalled:
            return "has requests but makes no progress, so it is the last choice"
        if stalled := [str(each.rank) for each in endpoint.ranks if each.stalled]:
            return f"has requests but makes no progress on rank {', '.join(stalled)}, which is the last choice"
        if 0 in endpoint.shard_nodes:
            return f"has no agent for shard {endpoint.shard_nodes.index(0)}, so it cannot load cached blocks"
        return slow if is_slow else ""

    async def _update_pause(self, endpoint: Endpoint, *, in_sleep_mode: bool) -> bool:
        """Record and return whether an engine is paused or asleep."""
        reported = await probe_paused(self._client, endpoint)
        if endpoint.kind == "sglang" and reported is not None:
            is_stopping = reported and await probe_stopping(self._client, endpoint)
            if is_stopping is not None:
                endpoint.stopping_until = time.monotonic() + STOPPING_S if is_stopping else -math.inf
        if in_sleep_mode:  # vLLM pauses before it sleeps, but answers no probe while it moves its weights
            endpoint.generation_paused = endpoint.pausable
        elif reported is not None:
            endpoint.generation_paused = reported
        elif endpoint.in_sleep_mode:  # it has woken up
            endpoint.generation_paused = False
        endpoint.in_sleep_mode = in_sleep_mode
        is_paused = in_sleep_mode or endpoint.generation_paused
        endpoint.load = endpoint.load._replace(asleep=is_paused)
        if is_paused:
            endpoint.seen_paused_at = time.monotonic()
        return is_paused

    async def _fetch_models(self, endpoint: Endpoint, timeout_s: float, authorization: str = "") -> None:
        data = await self._client.get(f"{endpoint.url}/v1/models", authorization, within_s=timeout_s)
        listed = decode_response(data, _Models).data
        endpoint.kind = (listed[0].owned_by or "") if listed else ""
        endpoint.set_models(
            {model.id: ServedModel(model.root or model.id, model.parent or "", model.max_model_len) for model in listed}
        )
        if len(self._base_models) >= NAMES_MAX:
            self._base_models.clear()
        self._base_models.update([endpoint.base_model] if endpoint.base_model else ())
        endpoint.listed_at = time.monotonic()
        endpoint.context_tokens = max((each.max_model_len or 0 for each in listed), default=0) or math.inf


def _describe_pause(endpoint: Endpoint) -> str:
    if endpoint.in_sleep_mode:
        return "is asleep"
    return "is paused" if endpoint.may_be_vllm else "is paused, starting or stopping (its /ready answers 503)"
