"""The router's state for one engine: its models, health, load and speed. This module performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum, auto
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError
from p2pkv.scheduler.engines.health import Failure, RequestHealth
from p2pkv.scheduler.engines.load import EngineLoad
from p2pkv.scheduler.engines.memory import GpuMemory
from p2pkv.scheduler.engines.prefill_rate import PrefillEstimator
from p2pkv.scheduler.engines.read_rates import ReadRates
from p2pkv.scheduler.engines.sequences import ExtraSequences
from p2pkv.wire.peer import NodeStats

PAUSE_S: Final = 2.0
"""Number of seconds for which the router ranks an engine last after the engine fails a request."""
STALL_S: Final = 20.0
"""Seconds after which an engine counts as stalled if it has requests but its metrics have not changed.

This detects an engine core that hangs while its HTTP server still responds. The router ranks a stalled engine last
until its metrics change.
"""
TRIAL_S: Final = 60.0
"""Interval in seconds between trial requests to an engine that appears stalled, or that is idle and lacks an agent.
Trial requests are needed because the engine's metrics may not change until it receives a request.
"""
GAUGES_STALE_S: Final = 5.0
"""Seconds of idleness after which gossip overrides an engine's report that a shard has no agent. An engine updates its
gauges only when it runs a step.
"""
SLOW_PROBE_S: Final = 2.0
"""Seconds that a health probe may go unanswered before the router ranks the engine last. The engine's rank is restored
when it answers.
"""
BACKLOG_S: Final = 0.5
"""Seconds of queued prefill work below which an engine has capacity. It keeps the engine busy between two requests."""
OVERLOAD_S: Final = 10.0
"""Seconds of queued prefill work from which an engine is overloaded. Cached prefixes outlast shorter waits, so holding
their requests in the router gains little.
"""
WAITING_MAX: Final = 4
"""Number of sequences that may wait inside an engine that cannot start them, for example for lack of GPU memory."""
RAMP_REQUESTS: Final = 16
"""Number of requests by which the load of an engine without waiting requests may grow between two scrapes, in addition
to half of that load. The limit keeps the router's whole queue from flooding an engine that has just caught up.
"""
UNSTREAMED_SLACK: Final = 8.0
"""Factor by which an engine may be faster than predicted without unstreamed requests being held back."""
REJECTED_RANK_S: Final = 600.0
"""Seconds for which a rank is not used after its engine has rejected its number, as after a scale-down."""
PUBLISH_S: Final = 0.3
"""Assumed time until gossip announces a new block: the sum of the default ``peer.hold_ms`` and ``peer.flush_ms``."""
RANK_HEADER: Final = "x-data-parallel-rank"
RUST_FRONT_END: Final = "vllm-frontend-rs"
"""The :attr:`Endpoint.kind` of vLLM with its Rust front end."""
_PORTS: Final = {"http": 80, "https": 443}


class ServedModel(NamedTuple):
    """A model that an engine serves. ``root`` is its path, and ``parent`` the base model if it is a LoRA adapter."""

    root: str
    parent: str = ""
    max_model_len: int | None = None


class Availability(IntEnum):
    """How soon an engine is likely to serve a request, best first."""

    SERVING = auto()
    FAILING = auto()
    PAUSED = auto()
    ASLEEP = auto()  # a standby replica may sleep for hours
    STOPPING = auto()  # new requests keep SGLang from exiting before it is killed
    GONE = auto()


class Endpoint:
    """One engine, or one :class:`Rank` of it, that the router can send requests to. Plugins may read its attributes.

    Args:
        url: the engine's base URL, without a path.
        node: the node id of the engine's agent, or 0 if the engine has no agent or will report it.
    """

    def __init__(self, url: str, node: int = 0) -> None:
        self.url = url
        self.address = urlsplit(url).netloc
        self.name = url
        """A name that is unique among engines and ranks, and equal in all routers."""
        self.engine = self
        """The server that this endpoint belongs to. It has the state of probes and failures."""
        self.rank: int | None = None
        self.ranks: list[Rank] = []
        """The engine's data-parallel ranks, which requests are routed to instead. Empty unless there are several."""
        self._rankless_until = -math.inf
        self.has_served = False
        """Whether a request that the router proxied to this endpoint has succeeded."""
        self.node = node
        self.shard_nodes: tuple[int, ...] = ()
        """The node id of each shard's agent, or 0 for a shard without one. Empty unless the engine reports shards."""
        self.layout: int | None = None
        """The last known value of ``load.layout``."""
        self._reported_shards: tuple[int, ...] = ()
        self._node_alive = True
        self._busy_at = -math.inf
        self.agent_trial_at = math.inf
        """The time from which the engine needs a trial request, so that it reports its current agents."""
        self.pausable = True
        """False for a vLLM without ``POST /pause``, which aborts requests on purpose."""
        self.generation_paused = False
        """Whether the engine is paused, so that requests wait until it resumes. ``load.asleep`` is then also True."""
        self.in_sleep_mode = False
        """Whether the engine needs ``POST /wake_up`` to resume."""
        self.seen_paused_at = -math.inf
        self.stopping_until = -math.inf
        """The time until which the engine counts as shutting down, although it passes its probes."""
        self.models: dict[str, ServedModel] = {}
        """The models in the engine's last ``/v1/models`` response. Empty until the first response."""
        self._first_name = ""  # of the base model, since the process started
        self.listed_at = -math.inf
        self.needs_key = False
        """Whether the engine rejected the router's ``/v1/models`` request as unauthorized."""
        self.kind = ""
        """The engine type, such as ``vllm`` or ``sglang``, taken from the ``owned_by`` field of the engine's
        ``/v1/models`` response.
        """
        self.context_tokens = math.inf
        """The engine's maximum context length in tokens, taken from its ``/v1/models`` response."""
        self.load = EngineLoad()
        self.pace = PrefillEstimator()
        self.memory = GpuMemory()
        self.reads = ReadRates()
        self.agent_stats: NodeStats | None = None  # from which ``reads`` was derived
        self.draining = False
        """Whether any of the engine's agents is draining."""
        self.active = 0
        """The number of this router's requests in flight at the engine."""
        self._active_at_scrape = self._assigned_at_scrape = self._sent_at_scrape = self._ended_since_scrape = 0
        self._extra_sequences = ExtraSequences()
        self.expected = 0
        """The number of this router's requests that will come to the engine once a prefiller has computed them."""
        self.listed_as_prefiller = False
        """Whether the router's settings name the engine as a prefiller."""
        self.mode = ""
        """The last known value of ``load.mode``."""
        self.publish_s = PUBLISH_S
        """The average time from a prefiller's response until gossip has announced its blocks."""
        self.answered = 0
        self.failures = dict.fromkeys(Failure, 0)
        self.health = RequestHealth()
        self.asked = False
        """Whether the first health probe of the engine has finished."""
        self.down = False
        """Whether the engine's last health probe failed. A slow response does not count as a failure."""
        self.probe_started_at = math.inf
        self.failed_scrapes = 0
        self.fault = ""
        """The last logged description of the engine's current problem, or "" if the engine is healthy."""
        self.stalled = False
        self._progress_at = -math.inf
        self.seen_at = -math.inf
        self.paused_until = -math.inf
        self.lacks_route_until: dict[str, float] = {}

    @property
    def host(self) -> str:
        """The host of the engine's address. An IPv6 address has no brackets."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def server(self) -> str:
        """A name that only the ranks of one vLLM server share. If each has a port, ports and ranks rise together."""
        host, _, port = self.address.rpartition(":")
        numbers = self.engine.load.rank_numbers
        if len(numbers) != 1 or not port.isdecimal():
            return self.address
        return f"{host}:{int(port) - numbers[0]}"

    def is_fallback_for(self, servers: Collection[str], now: float) -> bool:
        """Return whether the engine is likely to serve a request that these servers failed. A server's ranks usually
        fail together.
        """
        is_serving = self.availability(now) is Availability.SERVING and not self.draining
        return is_serving and not self.is_prefiller and self.server not in servers

    @property
    def nodes(self) -> set[int]:
        """The node ids of all agents that the engine is known to use."""
        return {self.node, *self.shard_nodes} - {0}

    @property
    def has_agents(self) -> bool:
        """Whether the engine and each of its shards have a known, live agent."""
        return bool(self.node) and self._node_alive and all(self.shard_nodes)

    @property
    def waiting(self) -> float:
        """The number of requests at the engine that await their first token. This is the larger of the count in the
        engine's metrics and the router's own count.
        """
        return max(self.load.waiting, self.pace.sent)

    @property
    def backlog_requests(self) -> float:
        """The waiting sequences of all clients, if the engine has started none since its last metrics."""
        sent_since_scrape = self.active - self._active_at_scrape + self._ended_since_scrape
        return max(self.load.waiting + sent_since_scrape + self._extra_sequences.since_scrape, self.pace.sent)

    @property
    def unpredicted_waiting(self) -> float:
        """The number of waiting sequences in the engine's last metrics that ``pace`` does not include. They belong to
        other clients, or follow the first sequence of one of this router's requests.
        """
        return max(0.0, self.load.waiting - self._sent_at_scrape)

    @property
    def foreign_waiting(self) -> float:
        """The number of waiting sequences in the engine's last metrics that belong to other clients."""
        return max(0.0, self.unpredicted_waiting - self._extra_sequences.at_scrape)

    @property
    def running(self) -> float:
        """The number of requests that the engine is decoding. This is the larger of the router's own count and that in
        the engine's metrics without the requests that have ended since, plus those on their way from a prefiller.
        """
        return max(self.load.running - self._ended_since_scrape, self.active - self.pace.sent) + self.expected

    @property
    def is_prefiller(self) -> bool:
        """Whether the engine computes prompts for other engines, instead of serving whole requests."""
        return self.engine.listed_as_prefiller or self.mode == "prefill"

    def needs_prefiller(self, prefillers_exist: bool) -> bool:
        """Return whether the engine cannot compute prompts itself, as with SGLang in decode mode. Without metrics,
        an SGLang engine is assumed to be in that mode if its model has prefillers.
        """
        return self.mode == "decode" or (self.kind == "sglang" and self.mode in ("", "dynamic") and prefillers_exist)

    def unresponsive(self, now: float) -> bool:
        """Return whether requests at the engine are unlikely to complete: it is stalled, or does not answer probes."""
        return self.stalled or self.engine.down or now - self.engine.probe_started_at >= 2 * SLOW_PROBE_S

    @property
    def may_have_agent(self) -> bool:
        """Whether the engine has its agents, or has not named any yet."""
        return self.has_agents or not (self.node or self.shard_nodes)

    def has_capacity(self, now: float) -> bool:
        """Return whether the engine would start another request soon.

        Predictions alone never close an engine for long: the end of a streamed prefill is observed, and unstreamed
        requests count only until the engine's metrics include them.
        """
        if self.memory.overcommitted:
            return False
        if self.pace.streamed_backlog_s(now) + self.pace.unstreamed_s / UNSTREAMED_SLACK >= BACKLOG_S:
            return False
        if not self.active and not self.expected and not self.pace.queue_s(now):
            return True  # other clients of the engine must not starve this router
        assigned = self.active + self.expected
        if self.load.waiting:
            # Each sequence that the scrape did not see waits too, and each completed request frees a slot.
            unseen_sequences = assigned - self._active_at_scrape + self._extra_sequences.since_scrape
            return self.load.waiting + unseen_sequences < WAITING_MAX
        return assigned - self._assigned_at_scrape < RAMP_REQUESTS + self._assigned_at_scrape / 2

    def overloaded(self, now: float) -> bool:
        """Return whether another request would wait long inside the engine. Unstreamed and overdue requests count only
        if the engine's metrics confirm that it has a queue.
        """
        return (self.pace.queue_s(now) if self.load.waiting else self.pace.streamed_backlog_s(now)) >= OVERLOAD_S

    @property
    def crowded(self) -> bool:
        """Whether other clients or routers alone fill the engine, so that a held request would only lose its turn."""
        return self.foreign_waiting >= WAITING_MAX

    def on_scrape(self) -> None:
        """Record that a metrics scrape has ended, successfully or not."""
        self._active_at_scrape = self.active
        self._assigned_at_scrape = self.active + self.expected
        self._extra_sequences.on_scrape(self.load)
        self._sent_at_scrape = self.pace.sent_peak
        self.pace.sent_peak = self.pace.sent
        self.pace.unstreamed_s = 0.0
        self._ended_since_scrape = 0

    @property
    def takes_requests(self) -> bool:
        """False for a sleeping engine that is not known to queue requests. An old vLLM crashes on them."""
        return not self.load.asleep or self.engine.generation_paused

    def paused_since(self, at: float) -> bool:
        """Return whether the engine has been seen paused or asleep at any time from ``at`` until now."""
        return self.engine.generation_paused or self.engine.seen_paused_at >= at

    def availability(self, now: float) -> Availability:
        """Return how soon the engine is likely to serve a request."""
        engine = self.engine
        if engine.down:
            return Availability.GONE
        if now < engine.stopping_until:
            return Availability.STOPPING
        if engine.generation_paused:
            return Availability.ASLEEP if engine.in_sleep_mode else Availability.PAUSED
        return Availability.FAILING if self.paused(now) else Availability.SERVING

    def paused(self, now: float) -> bool:
        """Return whether the engine is ranked last: it is paused, stopping or stalled, fails requests, or answers
        probes slowly.
        """
        return (
            self.generation_paused
            or now < self.paused_until
            or now < self.stopping_until
            or now - self.probe_started_at >= SLOW_PROBE_S
            or self.health.ranked_last(now, self.active)
        )

    def worth_trying(self, now: float) -> bool:
        """Return whether the engine is healthy, or is ranked last only because a trial request has not ended yet."""
        engine = self.engine
        return not (
            engine.generation_paused
            or now < max(self.paused_until, engine.paused_until, engine.stopping_until)
            or now - engine.probe_started_at >= SLOW_PROBE_S
            or engine.health.ranked_last(now, 0)
        )

    @property
    def base_model(self) -> str:
        """The name of the engine's first model that is not a LoRA adapter, or ""."""
        return next((name for name, served in self.models.items() if not served.parent), "")

    @property
    def checks_model_name(self) -> bool:
        """Whether the engine rejects requests for unknown model names. This is False for SGLang and TensorRT-LLM, which
        accept any name.
        """
        return self.may_be_vllm

    @property
    def may_be_vllm(self) -> bool:
        """Whether the engine is vLLM, or has not named its type."""
        return self.kind in ("vllm", "")

    def set_models(self, models: dict[str, ServedModel]) -> None:
        """Record the engine's model list. After a weight update from disk, SGLang lists the new path in place of its
        model's name. Most routes still accept that name, so it stays in the list.
        """
        self.models = models
        name = self.base_model
        if self.kind != "sglang" or not name:
            return
        self._first_name = self._first_name or name
        self.models = {self._first_name: models[name]} | models

    def on_down(self) -> None:
        """Forget the penalties and missing routes of a process that has exited, so that its successor starts clean."""
        self.health.reset()
        self._first_name = ""
        self.lacks_route_until.clear()
        self.stopping_until = -math.inf
        self._rankless_until = -math.inf
        for endpoint in (self, *self.ranks):
            endpoint.paused_until = -math.inf

    def failed(self, now: float, *, pause_s: float = PAUSE_S) -> None:
        """Record that the engine failed a request. The router ranks the engine last for the next
        ``pause_s`` seconds.
        """
        self.paused_until = max(self.paused_until, now + pause_s)

    def begin(self, now: float, sequences: int = 1) -> None:
        """Record that a request is being sent to the engine, which will run it as a number of ``sequences``."""
        self.active += 1
        self._extra_sequences.begin(sequences)
        if self.stalled:
            self.paused_until = now + TRIAL_S

    def end(self, sequences: int = 1) -> None:
        """Record that a request has left the engine. ``sequences`` is the number given to :meth:`begin`."""
        self.active -= 1
        self._extra_sequences.end(sequences)
        self._ended_since_scrape += 1

    def update_ranks(self, now: float) -> None:
        """Give each data-parallel rank its part of the latest metrics scrape."""
        loads = self.load.ranks if now >= self._rankless_until else ()
        del self.ranks[len(loads) :]
        self.ranks += [Rank(self, number) for number in range(len(self.ranks), len(loads))]
        for rank, load in zip(self.ranks, loads, strict=True):
            rank.models, rank.kind, rank.context_tokens = self.models, self.kind, self.context_tokens
            if not rank.load.node:  # a rank names its agent only after its first request
                rank.node = self.node
            rank.take(load, now)
            if rank.layout is None:
                rank.layout = self.layout

    @property
    def accepted_ranks(self) -> range:
        """The numbers that the server accepts in ``RANK_HEADER``. vLLM's Rust front end expects the numbers of the
        whole deployment, whereas other servers count their own ranks from 0.
        """
        engine = self.engine
        numbers = engine.load.rank_numbers
        first = numbers[0] if numbers and engine.kind == RUST_FRONT_END else 0
        return range(first, first + max(1, len(engine.ranks)))

    @property
    def requested_rank(self) -> int | None:
        """The number in ``RANK_HEADER`` that selects this rank, or None if the server chooses."""
        return None if self.rank is None else self.accepted_ranks.start + self.rank

    def reject_rank(self, rank: Endpoint, now: float) -> None:
        """Avoid a rank that the engine has rejected. If that is its first rank, the engine numbers its ranks in another
        way, and is left to choose them itself.
        """
        rank.failed(now, pause_s=REJECTED_RANK_S)
        if rank.rank == 0:
            self._rankless_until, self.ranks = now + REJECTED_RANK_S, []

    def take(self, load: EngineLoad, now: float) -> None:
        """Record the load from a successful metrics scrape, and detect whether the engine has stalled."""
        if load != self.load or load.waiting or load.running:
            self._busy_at = now
        if load != self.load or load.generated is None or self.engine.generation_paused:
            if self.stalled:
                self.stalled, self.paused_until = False, now
            self._progress_at = now
        elif not (load.waiting or load.running or self.active):
            self._progress_at = now
        elif not self.stalled and now - self._progress_at >= STALL_S:
            self.stalled, self.paused_until = True, now + TRIAL_S
        self.load, self.node, self.seen_at = load, load.node or self.node, now
        self.mode, self.layout = load.mode, load.layout
        self.on_scrape()
        self.memory.on_metrics(load, now, self._extra_sequences.at_scrape)
        if load.node or load.shard_nodes:
            self.shard_nodes = self._reported_shards = load.shard_nodes
        if self.is_prefiller or self.mode != "nixl":  # vLLM's decoder counts a prefiller's tokens as computed by itself
            self.pace.on_metrics(load.prefills, now)

    def check_agents(self, is_alive: Callable[[int], bool], now: float) -> None:
        """Correct the agents that the engine last reported, given which nodes are alive according to gossip."""
        nodes = [node if node and is_alive(node) else 0 for node in self._reported_shards]
        if now - self._busy_at >= GAUGES_STALE_S:
            for shard, node in reversed(self.load.former_nodes):
                if not self._reported_shards[shard] and not nodes[shard] and is_alive(node):
                    nodes[shard] = node
        self.shard_nodes, self._node_alive = tuple(nodes), not self.node or is_alive(self.node)
        if self.has_agents or not (self.load.node or nodes):
            self.agent_trial_at = math.inf
        elif self.agent_trial_at == math.inf:
            self.agent_trial_at = now + TRIAL_S
        else:
            self.agent_trial_at = max(self.agent_trial_at, self._busy_at + TRIAL_S)


class Rank(Endpoint):
    """A data-parallel rank behind an engine's port. It has its own load, prefill rate, prefix cache and agent."""

    def __init__(self, engine: Endpoint, number: int) -> None:
        super().__init__(engine.url)
        self.name, self.engine, self.rank = f"{engine.url}#{number}", engine, number

    def paused(self, now: float) -> bool:
        return now < self.paused_until or self.engine.paused(now)

    def begin(self, now: float, sequences: int = 1) -> None:
        super().begin(now, sequences)
        self.engine.begin(now, sequences)

    def end(self, sequences: int = 1) -> None:
        super().end(sequences)
        self.engine.end(sequences)


def with_ranks(engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
    """Replace each engine that has data-parallel ranks by those ranks."""
    if not any(each.ranks for each in engines):
        return engines
    return [endpoint for each in engines for endpoint in each.ranks or (each,)]


def parse_endpoint(setting: str) -> Endpoint:
    """Parse an engine setting of the form ``URL`` or ``URL=NODE``.

    Raises:
        ConfigError: the setting has neither form.
    """
    url, _, node = setting.strip().partition("=")
    url = url.rstrip("/").removesuffix("/v1")  # OpenAI clients include it in their base URL
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme in _PORTS and parts.hostname and not parts.path and "@" not in parts.netloc:
            port = "" if parts.port else f":{_PORTS[parts.scheme]}"
            return Endpoint(f"{parts.scheme}://{parts.netloc}{port}", int(node or "0", 16))
    except ValueError:
        pass
    hint = "Write it as http://10.0.0.5:8000, without a path or a password. An optional =NODE is a hexadecimal ID."
    raise ConfigError("invalid engine URL", endpoint=setting.rpartition("@")[2], hint=hint)
