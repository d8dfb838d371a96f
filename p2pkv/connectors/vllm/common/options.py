"""The options of the two vLLM connectors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

HANG_S_MIN: Final = 3.0
"""Minimum time in seconds without any response before a load gives up on the agent. An agent on a host with no idle CPU
core may pause for a second or two, and recomputing a long prompt takes longer than that.
"""


class CommonOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options that both vLLM connectors accept. The defaults are suitable for one engine and one agent per host."""

    socket: str | None = None
    """The path of the agent's Unix socket. Defaults to ``P2PKV_SOCKET``, then to the agent's default path."""
    model: str | None = None
    """The model name under which the cache is shared. Defaults to the name that vLLM was started with."""
    revision: str | None = None
    """Identifier of the model weights. Defaults to a fingerprint of the weight files, or to the Hugging Face Hub commit
    hash if the files are not available locally.
    """
    tenant: str = ""
    """The tenant name. Engines of different tenants never share blocks."""
    lookup_deadline_ms: int = 1000
    """Timeout in milliseconds for a cache lookup, after which the request's blocks are treated as misses. The agent
    typically responds within 1 ms, but can take 100 ms on a host with no idle CPU core. If a request's estimated
    prefill time is shorter than this timeout, the prefill time is used instead. While an earlier lookup has timed out
    and is still unanswered, new lookups miss immediately.
    """
    lookup_wait_ms: float = 5.0
    """Maximum total time in milliseconds that one scheduler step may block on cache lookups. With vLLM's asynchronous
    scheduling, the GPU runs the previous step meanwhile. A request whose lookup is still pending loses a whole step.
    Set to 0 to never block.
    """
    load_deadline_ms: int = 30_000
    """The timeout for loading one request's blocks, after which vLLM recomputes the missing ones. Once the engine's
    prefill rate is known, a fetch that is slower than prefill is aborted much earlier."""
    cost_aware: bool = True
    """Whether to fetch blocks from peers only when that is measured to be faster than recomputing them. If false,
    every block that a peer has is fetched, subject to the timeout."""
    new_weights_on_reset: bool = True
    """Whether an engine whose weights cannot be checksummed stops sharing after any call that may have changed them,
    such as level-2 sleep. If false, it stops only after an evident update.
    """
    canonical_kv: bool = False
    """Whether to tell vLLM that every loaded block came from vLLM's own cache writer, which keeps some fast attention
    paths on ROCm. Only the operator knows that no engine in the cell stores blocks that another connector loaded.
    """

    @property
    def hang_timeout_s(self) -> float:
        """The time after which loads fail if the agent answers nothing, even if their own timeout is longer."""
        return max(HANG_S_MIN, self.lookup_deadline_ms / 1000)


class TierOptions(CommonOptions, frozen=True, kw_only=True):
    """The options of ``P2PKVOffloadingConnector``, or of the ``P2PKVTier`` entry in vLLM's ``secondary_tiers``."""

    open_jobs_max: int = 1024
    """Maximum number of in-flight load and store jobs. At the limit, new store jobs are skipped and new load jobs fail
    immediately.
    """


class ConnectorOptions(CommonOptions, frozen=True, kw_only=True):
    """The options of ``P2PKVConnector``, given in vLLM's ``kv_connector_extra_config``."""

    save: bool = True
    """Whether to copy every computed KV block into the agent's host memory cache, so that the block stays available
    after vLLM reuses its GPU page.
    """
    direct: bool = True
    """Whether workers register their GPU pages with NIXL for direct transfers between engines, where NIXL is in use.
    If false, blocks are transferred through the agents' host memory.
    """


def configured_connectors(transfer: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and the options of each connector in a ``--kv-transfer-config``, including nested ones."""
    options = transfer.get("kv_connector_extra_config") or {}
    yield str(transfer.get("kv_connector")), options
    for child in options.get("connectors") or ():
        yield from configured_connectors(child)


def paged_connector_options(config: Any) -> Mapping[str, Any] | None:
    """Return the unparsed options of ``P2PKVConnector`` in a ``VllmConfig``, or None if the engine does not use it."""
    if config.kv_transfer_config is None:
        return None
    return dict(configured_connectors(vars(config.kv_transfer_config))).get("P2PKVConnector")
