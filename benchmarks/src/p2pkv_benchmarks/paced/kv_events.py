"""What vllm-router's ``kv_aware`` policy requires of engines. Without any of it, the router silently routes by load."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Final

from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.metrics import scrape, total
from p2pkv_benchmarks.paced import mooncake_events

PLUGIN_DIRECTORY: Final = Path(".venv-routers/plugin")
"""vllm-router without its dependencies. Its plugin tells the router about an engine's KV cache groups."""
VARIABLES: Final = {"VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES": "0", "VLLM_PLUGINS": "p2pkv,vllm-router-kv-aware"}
HASH_ALGORITHM: Final = "sha256_cbor"
HASH_ARGUMENTS: Final = ("--prefix-caching-hash-algo", HASH_ALGORITHM)
"""Every system of a fleet benchmark gets these, so that all spend the same time on hashes."""
DECISIONS: Final = "vllm_router_prefix_routing_decisions_total"
LOOKUPS: Final = "vllm_router_kv_placement_lookups_total"
BY_PREFIX_SHARE_MIN: Final = 0.5
"""The router cannot use the events of an engine that has just started, so some decisions always lack them."""
_HINT: Final = "Remove .venv-routers, and run `make bench-setup`, which installs the tested version and its plugin."


def engine_arguments() -> list[str]:
    """Return the arguments for one start of an engine. The router recognizes a restart by its new topic."""
    config = {
        "enable_kv_cache_events": True,
        "endpoint": "tcp://*:5557",
        "replay_endpoint": "tcp://*:5558",
        "topic": uuid.uuid4().hex,
    }
    return ["--kv-events-config", json.dumps(config)]


class EventUse:
    """Checks from a router's metrics that it routes by the events."""

    def __init__(self, metrics_url: str, *, reads_store_events: bool) -> None:
        self._metrics_url = metrics_url
        self._reads_store_events = reads_store_events
        self._previous: dict[str, float] = {}

    def require(self) -> None:
        """Raise ProcessFailed unless most decisions since the last call had the engines' cached prefixes."""
        samples = scrape(self._metrics_url, "vllm_router_")
        counters = {name: value for name, value in samples.items() if name.startswith((DECISIONS, LOOKUPS))}
        recent = {name: value - self._previous.get(name, 0) for name, value in counters.items()}
        self._previous = counters

        by_prefix = total(recent, DECISIONS, outcome="prefix_cost")
        # A decision also counts as one by prefix if the engine's index was unavailable.
        answered = total(recent, LOOKUPS, result="hit") + total(recent, LOOKUPS, result="miss")
        decides_by_prefix = by_prefix > BY_PREFIX_SHARE_MIN * total(recent, DECISIONS)
        has_indexes = answered > BY_PREFIX_SHARE_MIN * total(recent, LOOKUPS)
        if not (decides_by_prefix and has_indexes):
            raise ProcessFailed("vllm-router does not use the engines' KV events", counters=recent, hint=_HINT)
        if self._reads_store_events and not total(samples, mooncake_events.CHUNKS):
            raise ProcessFailed("vllm-router does not use the events of Mooncake's master", hint=_HINT)
