"""What vllm-router's ``kv_aware`` policy requires of engines. Without any of it, the router silently routes by load."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Final

from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.metrics import scrape, total

PLUGIN_DIRECTORY: Final = Path(".venv-routers/plugin")
"""vllm-router without its dependencies. Its plugin tells the router about an engine's KV cache groups."""
VARIABLES: Final = {"VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES": "0", "VLLM_PLUGINS": "p2pkv,vllm-router-kv-aware"}
HASH_ALGORITHM: Final = "sha256_cbor"
HASH_ARGUMENTS: Final = ("--prefix-caching-hash-algo", HASH_ALGORITHM)
"""Every system of a fleet benchmark gets these, so that all spend the same time on hashes."""
DECISIONS: Final = "vllm_router_prefix_routing_decisions_total"
BY_PREFIX_SHARE_MIN: Final = 0.5
"""The router cannot use the events of an engine that has just started, so some decisions always lack them."""


def engine_arguments() -> list[str]:
    """Return the arguments for one start of an engine. The router recognizes a restart by its new topic."""
    config = {
        "enable_kv_cache_events": True,
        "endpoint": "tcp://*:5557",
        "replay_endpoint": "tcp://*:5558",
        "topic": uuid.uuid4().hex,
    }
    return ["--kv-events-config", json.dumps(config)]


def require_use(metrics_url: str) -> None:
    """Raise ProcessFailed unless a router has made most of its decisions by the engines' cached prefixes."""
    samples = scrape(metrics_url, DECISIONS)
    by_prefix = total(samples, DECISIONS, outcome="prefix_cost")
    if by_prefix <= BY_PREFIX_SHARE_MIN * total(samples, DECISIONS):
        hint = "Run `make bench-setup`, which installs the tested version and its plugin."
        raise ProcessFailed("vllm-router does not use the engines' KV events", decisions=samples, hint=hint)
