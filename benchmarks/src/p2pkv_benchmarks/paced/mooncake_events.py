"""Shows vllm-router what a Mooncake store holds. The router ignores the events that Mooncake's connector publishes."""

from __future__ import annotations

from typing import Final

from p2pkv.bench.fleet import pace

PORT: Final = 5559
CHUNKS: Final = "vllm_router_mooncake_chunks"


def _endpoint(address: str) -> str:
    return f"tcp://{address}:{PORT}"


def master_arguments(address: str, backend_id: str) -> list[str]:
    """Return the flags with which a master publishes events. ``backend_id`` is the engines' address of the master."""
    return [
        "-enable_kv_events",
        "-kv_events_emit_object_key",
        f"-kv_events_bind_endpoint={_endpoint(address)}",
        f"-kv_events_backend_id={backend_id}",
    ]


def router_flags(address: str, link_gbit_s: float) -> str:
    """Return the flags with which the router reads the events of the master at ``address``."""
    token_transfer_s = pace.TOKEN_BYTES * 8 / (link_gbit_s * 1e9)
    saved_prefill_share = max(0.0, 1 - token_transfer_s / pace.TOKEN_S)
    return f"--mooncake-store-events {_endpoint(address)} --kv-penalty-external {saved_prefill_share:.1f}"
