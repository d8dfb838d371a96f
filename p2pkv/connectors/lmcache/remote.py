"""A remote storage plugin for LMCache running inside the engine's process. Only full chunks are shared."""

from __future__ import annotations

import asyncio
import builtins
import functools
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

from lmcache.inprocess.v1.storage_backend.connector import ConnectorAdapter, ConnectorContext
from lmcache.inprocess.v1.storage_backend.connector.base_connector import RemoteConnector
from lmcache.inprocess.v1.storage_backend.storage_manager import StorageManager

from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.libraries.identity import identity_from_engine
from p2pkv.connectors.link.agent_metric import AgentMetric
from p2pkv.connectors.link.options import StoreOptions, parse_options
from p2pkv.connectors.link.store import Store, count_leading, gather, key_of, scatter
from p2pkv.connectors.lmcache.recipes import engine_recipe
from p2pkv.errors import ConfigError
from p2pkv.types import Layout

_prompt: ContextVar[Sequence[Any]] = ContextVar("prompt", default=())
"""All keys of the lookup in progress. LMCache passes a backend only those that its faster backends lack."""


class P2PKVAdapter(ConnectorAdapter):  # type: ignore[misc]
    """The plugin entry point that LMCache's configuration refers to. LMCache uses this class to create the p2pkv
    connector.
    """

    def __init__(self) -> None:
        super().__init__("plugin://p2pkv")

    def create_connector(self, context: ConnectorContext) -> P2PKVConnector:
        """Create the connector. May raise ``ConfigError``, which LMCache logs."""
        return P2PKVConnector(context.config, context.metadata, context.local_cpu_backend)


def _keys(keys: Sequence[Any]) -> list[bytes]:
    return [key_of(key.to_string()) for key in keys]


@functools.cache
def _watch_lookups() -> None:
    """Patch LMCache's storage manager to set :data:`_prompt` during each lookup."""
    look_up = StorageManager.batched_contains

    @functools.wraps(look_up)
    def watched(manager: Any, keys: Sequence[Any], *arguments: Any, **named: Any) -> Any:
        token = _prompt.set(keys)
        try:
            return look_up(manager, keys, *arguments, **named)
        finally:
            _prompt.reset(token)

    StorageManager.batched_contains = watched


class P2PKVConnector(RemoteConnector):  # type: ignore[misc]
    """The LMCache remote backend that stores KV cache chunks in p2pkv. The ``memory`` argument is LMCache's local CPU
    backend, which allocates the buffers for loaded chunks.
    """

    def __init__(self, config: Any, metadata: Any, memory: Any) -> None:
        super().__init__(config, metadata)
        if config.use_layerwise or config.enable_blending or config.remote_serde != "naive":
            hint = "Disable use_layerwise and enable_blending, and set remote_serde to naive."
            raise ConfigError("p2pkv supports only whole, uncompressed LMCache chunks", hint=hint)
        options = parse_options(StoreOptions, (config.extra_config or {}).get("p2pkv") or {}, "plugin")
        self._memory = memory
        identity = identity_from_engine(options, "LMCache", metadata.model_name)
        layout = Layout(
            engine=f"lmcache/{digest([self.meta_shapes, self.meta_fmt])}",  # the rank is part of each key
            kv_dtype=",".join(sorted({str(dtype).removeprefix("torch.") for dtype in self.meta_dtypes})),
            block_tokens=metadata.chunk_size,
            block_bytes=self.full_chunk_size_bytes,
            **identity.fields,
        )
        self._first_rank = first_rank = metadata.worker_id == 0
        metric = AgentMetric("lmcache", layout.model, layout.tenant) if first_rank else None
        self._store = Store(options, f"lmcache rank {metadata.worker_id}", metric, identity.completion)
        if first_rank:
            self._store.describe(layout, engine_recipe(config, metadata))
        self._layout = self._store.open(layout)
        _watch_lookups()

    def support_batched_get(self) -> bool:
        """Return True to enable LMCache's batched calls. Batching lets the agent see a whole prefix when it decides
        where to fetch each chunk from.
        """
        return True

    support_batched_put = support_batched_contains = support_batched_get

    def batched_contains(self, keys: Sequence[Any]) -> int:
        """Return the number of consecutive keys, starting from the first, that are cached on any node."""
        prompt = _prompt.get()
        before = _keys(prompt[: -len(keys)]) if keys and prompt[-1:] == keys[-1:] else None
        return count_leading(self._store.present(self._layout, _keys(keys), before=before, attributed=self._first_rank))

    async def batched_async_contains(self, lookup_id: str, keys: Sequence[Any], pin: bool = False) -> int:
        """Asynchronously return the number of consecutive keys, starting from the first, that are cached on any
        node."""
        return await asyncio.to_thread(self.batched_contains, keys)

    def exists_sync(self, key: Any) -> bool:
        """Return whether any node in the cluster has the chunk."""
        return self.batched_contains([key]) == 1

    async def exists(self, key: Any) -> bool:
        """Return whether any node in the cluster has the chunk, without blocking the event loop."""
        return await asyncio.to_thread(self.exists_sync, key)

    async def batched_get(self, keys: Sequence[Any]) -> builtins.list[Any]:
        """Load chunks. Return one memory object per key, with None from the first missing chunk onward."""
        chunks = await self.batched_get_non_blocking("", keys)
        return chunks + [None] * (len(keys) - len(chunks))

    async def batched_get_non_blocking(self, lookup_id: str, keys: Sequence[Any]) -> builtins.list[Any]:
        """Load chunks up to the first missing one, and return their memory objects."""
        chunks: builtins.list[Any] = []

        def read(at: int, block: memoryview) -> None:
            if at == len(chunks):
                chunk = self._memory.allocate(self.meta_shapes, self.meta_dtypes, self.meta_fmt, busy_loop=False)
                if chunk is not None:
                    scatter(block, [(chunk.data_ptr, len(block))])
                    chunks.append(chunk)

        get_future = asyncio.ensure_future(asyncio.to_thread(self._store.get, self._layout, _keys(keys), read))
        try:
            await asyncio.shield(get_future)
        except asyncio.CancelledError:
            get_future.add_done_callback(lambda _: [chunk.ref_count_down() for chunk in chunks])
            raise
        return chunks

    async def get(self, key: Any) -> Any:
        """Load one chunk. Return None on a miss."""
        return (await self.batched_get([key]))[0]

    async def batched_put(self, keys: Sequence[Any], memory_objs: Sequence[Any]) -> None:
        """Store LMCache chunks, skipping partial chunks and chunks that are not in host memory.

        LMCache keeps the memory objects alive until this call returns.
        """
        size = self._layout.block_bytes
        whole = [at for at, chunk in enumerate(memory_objs) if chunk.get_size() == size and chunk.raw_tensor.is_cpu]

        def write(n: int, block: memoryview) -> None:
            gather([(memory_objs[whole[n]].data_ptr, size)], block)

        await asyncio.to_thread(self._store.put, self._layout, _keys([keys[at] for at in whole]), write)

    async def put(self, key: Any, memory_obj: Any) -> None:
        """Store one chunk."""
        await self.batched_put([key], [memory_obj])

    def remove_sync(self, key: Any) -> bool:
        """Delete a chunk from every node, and return whether it existed."""
        return not any(self._store.delete(self._layout, _keys([key])))

    async def list(self) -> builtins.list[str]:
        """Return an empty list: p2pkv stores only hashes of LMCache's keys, so it cannot list them."""
        return []

    async def close(self) -> None:
        """Disconnect from the agent."""
        self._store.close()
