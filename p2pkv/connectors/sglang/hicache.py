"""A storage backend for SGLang's HiCache, which copies pages between SGLang's host pools and the agent's arena."""

from __future__ import annotations

import time
from abc import ABCMeta
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import torch
from sglang.srt.mem_cache.hicache_storage import (
    STORAGE_BATCH_SIZE,
    HiCacheStorage,
    HiCacheStorageConfig,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
)
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.observability.metrics_collector import StorageMetrics

from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.options import StoreOptions, parse_options
from p2pkv.connectors.link.store import Segments, count_leading, gather, log, scatter
from p2pkv.connectors.sglang.idle_storage import idle_storage_class
from p2pkv.connectors.sglang.interfaces import ADVICE, CHECK, INTERFACE_ERRORS, require_arguments
from p2pkv.connectors.sglang.known_faults import storable_pages
from p2pkv.connectors.sglang.pools import LAYER_MAJOR, RankPools, keys_of, restorable
from p2pkv.connectors.sglang.prefixes import pass_prefixes_to_backend
from p2pkv.connectors.sglang.ranks import ParallelRank
from p2pkv.connectors.sglang.windows import hicache_windows
from p2pkv.errors import ConfigError
from p2pkv.types import Status

SGLANG_OPTION_PREFIXES: Final = (
    "backend_name",
    "module_path",
    "class_name",
    "interface_v1",
    "prefetch_",
    "hicache_",
    "tp_lcm",
)
PLAIN_POOLS: Final = ("MHATokenToKVPoolHost", "MLATokenToKVPoolHost")
SAMPLES_MAX: Final = 4_096


def _layer_major(pool: Any) -> bool:
    plain = type(pool).__name__ in PLAIN_POOLS and pool.storage_format_tag is None
    return plain and pool.layout in ("layer_first", "page_first_direct")


def _buffer_meta(pool: Any, indices: torch.Tensor) -> Any:
    """Return the addresses and the lengths of the segments of some pages, or None if the pool holds no data."""
    if not getattr(pool, "slot_state_buffers", None):
        return pool.get_page_buffer_meta(indices)
    # SGLang's method refuses checkpoints that have side states, such as a short convolution or an n-gram context.
    parts = [part for index in indices.tolist() for part in pool._iter_page_tensors(index) if part.numel()]
    if not all(part.is_contiguous() for part in parts):
        raise ValueError("a recurrent-state checkpoint is not contiguous in memory")
    return [part.data_ptr() for part in parts], [part.nbytes for part in parts]


def _pages(pool: Any, indices: torch.Tensor) -> list[Segments]:
    addresses, lengths = _buffer_meta(pool, indices)
    segments, each = list(zip(addresses, lengths, strict=True)), len(addresses) * pool.page_size // len(indices)
    pages = [segments[at : at + each] for at in range(0, len(segments), each)]
    return [sorted(page) if _layer_major(pool) else page for page in pages]


def _prefix(extra_info: object) -> Sequence[str]:
    """Return the keys of the pages that precede those of a call."""
    return getattr(extra_info, "prefix_keys", None) or ()


class _IdleIfUnsupported(ABCMeta):
    """Gives SGLang an idle backend in place of one that cannot work with it."""

    def __call__(cls, *arguments: Any, **named: Any) -> Any:
        storage = object.__new__(cls)  # type: ignore[var-annotated,arg-type]
        try:
            require_arguments(cls, HiCacheStorage)
            storage.__init__(*arguments, **named)
        except CheckFailed as failure:
            problem = failure.detail
        except INTERFACE_ERRORS as error:
            log.warning("p2pkv: cannot start the storage backend", exc_info=True)
            problem = f"{type(error).__name__}: {error}"
        else:
            return storage
        if hasattr(storage, "_pools"):
            storage.close()
        return idle_storage_class(problem)(*arguments, **named)


class P2PKVStorage(HiCacheStorage, metaclass=_IdleIfUnsupported):  # type: ignore[misc]
    """The HiCache storage backend for p2pkv. HiCache calls it from its own threads.

    Raises:
        ConfigError: this engine's KV cache cannot be shared.
    """

    rank_keyed_mha_drafts = True
    """A flag that tells SGLang that each rank stores its own attention heads of a speculative draft model that uses
    MHA. This applies even if the target model uses MLA.
    """

    def __init__(self, config: HiCacheStorageConfig, kwargs: object = None) -> None:
        if config.dcp_size > 1:  # the tested versions of SGLang reject this before they create the backend
            raise ConfigError("p2pkv's HiCache backend does not support --dcp-size", hint="Use p2pkv's linker.")
        given = {
            name: value for name, value in config.extra_config.items() if not name.startswith(SGLANG_OPTION_PREFIXES)
        }
        config.extra_config["interface_v1"] = 1  # makes SGLang's controller use the zero-copy interface
        place = ParallelRank(
            config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size, config.tp_rank, config.tp_size
        )
        self._pools = RankPools(parse_options(StoreOptions, given, "storage backend"), place)
        self._tp_size = place.tp_size
        pass_prefixes_to_backend(P2PKVStorage)
        # MLA pages that also hold a draft model's heads differ between ranks.
        self._replicated: bool = getattr(config, "is_rank_replicated", config.is_mla_model)
        self._samples: deque[tuple[bool, int, float]] = deque(maxlen=SAMPLES_MAX)  # stored, pages, GB/s

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register the host pool of the full-attention layers."""
        super().register_mem_pool_host(mem_pool_host)
        self.register_mem_host_pool_v2(mem_pool_host, PoolName.KV)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        """Register a named host KV pool, such as one of the pools of a hybrid model, and register the pool's block
        layout with the agent.
        """
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        try:
            self._add_pool(host_pool, host_pool_name)
        except INTERFACE_ERRORS as error:
            self._pools.stop_sharing(CHECK, f"{type(error).__name__}: {error}. {ADVICE}")

    def _add_pool(self, host_pool: Any, host_pool_name: str) -> None:
        if hasattr(host_pool, "k_scale_host"):  # the scales are stored outside the page
            hint = "Choose another --kv-cache-dtype."
            raise ConfigError("p2pkv's HiCache backend does not support an MXFP8 KV cache", hint=hint)
        try:
            first = _buffer_meta(host_pool, torch.arange(host_pool.page_size))
        except (AttributeError, NotImplementedError, ValueError) as error:
            raise ConfigError(f"p2pkv cannot access the KV pages of SGLang's pool {host_pool_name}: {error}") from error
        if first is None:
            return
        if host_pool.page_size == 1 and host_pool_name == PoolName.KV:
            log.warning("p2pkv: a page size of 1 makes every token a block, which is slow. Use --page-size 64.")
        order = f"{type(host_pool).__name__}/{host_pool.layout}/{digest([host_pool.storage_format_tag, first[1]])}"
        # MLA pages are replicated on all ranks, but recurrent state and a draft model's heads are still sharded.
        sharded = host_pool_name == PoolName.MAMBA or isinstance(host_pool, MHATokenToKVPoolHost)
        window_tokens = hicache_windows().get(host_pool_name, 0)
        # A page of recurrent state is one slot, but its key covers a page of the main pool.
        keyed_like = self.registered_pools.get(PoolName.KV, host_pool) if window_tokens else host_pool
        self._pools.add(
            host_pool_name,
            equal_ranks=self._tp_size if self._replicated and not sharded else 1,
            dtype=host_pool.dtype,
            page_tokens=keyed_like.page_size,
            page_bytes=sum(first[1]),
            order=f"{LAYER_MAJOR if _layer_major(host_pool) else order}/from {getattr(host_pool, 'start_layer', 0)}",
            window_tokens=window_tokens,
        )

    def exists(self, key: str) -> bool:
        """Return whether any node in the cluster has the KV page."""
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: object = None) -> int:
        """Return the number of consecutive keys, starting from the first, that are cached on any node."""
        more = len(keys) == STORAGE_BATCH_SIZE
        return count_leading(self._pools.present(PoolName.KV, keys, _prefix(extra_info), more=more))

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: Sequence[PoolTransfer] | None = None, extra_info: object = None
    ) -> PoolTransferResult:
        """Return the prefix lengths for which the required pages of every KV pool are cached.

        Optional pools, which have the ``BLOCK_GROUPS`` hit policy, are ignored and never reported as hits.
        """
        hits = count_leading(self._pools.present(PoolName.KV, keys, prefix := _prefix(extra_info)))
        by_pool = {PoolName.KV: set(range(1, hits + 1))}
        for each in pool_transfers or ():
            if each.hit_policy != PoolHitPolicy.BLOCK_GROUPS:
                # The eviction policy must see the whole prompt in a pool that will store all of its pages.
                wanted = keys[:hits] if each.hit_policy == PoolHitPolicy.TRAILING_PAGES else keys
                by_pool[each.name] = restorable(each, self._pools.present(each.name, wanted, prefix)[:hits])
        common = sorted(set.intersection(*by_pool.values()))
        longest = {name: max(lengths) for name, lengths in by_pool.items() if lengths}
        return PoolTransferResult(max(common, default=0), longest, common)

    def batch_get_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: object = None) -> list[bool]:
        """Load pages into the full-attention host pool, and return which of them were loaded."""
        return self._transfer(PoolName.KV, keys, host_indices, stores=False)

    def batch_set_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: object = None) -> list[bool]:
        """Store pages from the full-attention host pool, and return which of them were stored."""
        return self._transfer(PoolName.KV, keys, host_indices, stores=True, prefix=_prefix(extra_info))

    def batch_get_v2(self, transfers: list[PoolTransfer], extra_info: object = None) -> dict[str, list[bool]]:
        """Load KV pages into several host pools. Return a mapping from each pool name to one success flag per page."""
        return {
            each.name: self._transfer(each.name, each.keys or [], each.host_indices, stores=False) for each in transfers
        }

    def batch_set_v2(self, transfers: list[PoolTransfer], extra_info: object = None) -> dict[str, list[bool]]:
        """Store KV pages from several host pools. Return a mapping from each pool name to one success flag per page."""
        return {
            each.name: self._transfer(
                each.name, each.keys or [], each.host_indices, stores=True, prefix=_prefix(extra_info)
            )
            for each in transfers
        }

    def _transfer(
        self, name: str, keys: list[str], indices: torch.Tensor | None, *, stores: bool, prefix: Sequence[str] = ()
    ) -> list[bool]:
        pool = self.registered_pools[name]
        layout = self._pools.layouts.get(name)
        store = self._pools.store
        is_enabled = self._pools.stores if stores else self._pools.loads
        if not is_enabled:
            return [stores] * len(keys)  # SGLang would log a warning for each store that fails
        if not keys or layout is None:
            return [True] * len(keys)
        if stores and self._pools.deletions.is_behind:
            return [False] * len(keys)
        if stores and self._pools.deletions.withholds(keys_of(keys)):
            return [True] * len(keys)
        if indices is None or len(indices) != len(keys) * pool.page_size:
            return [False] * len(keys)
        started = time.perf_counter()
        pages = _pages(pool, indices)
        if stores:
            stored = keys_of(keys[: storable_pages(keys)])
            statuses = store.put(layout, stored, lambda at, block: gather(pages[at], block), keys_of(prefix[-1:]))
        else:
            statuses = store.get(layout, keys_of(keys), lambda at, block: scatter(block, pages[at]))
        moved = statuses.count(Status.OK)
        self._samples.append((stores, moved, moved * layout.block_bytes / (time.perf_counter() - started) / 1e9))
        skipped = len(keys) - len(statuses)
        return [status is Status.OK for status in statuses] + [True] * skipped

    def get(self, *arguments: object, **named: object) -> NoReturn:
        """Raise ``NotImplementedError``. This method belongs to SGLang's older tensor-per-page storage interface, which
        SGLang does not use with this backend.
        """
        raise NotImplementedError("p2pkv's HiCache backend supports only batch_get_v1, batch_set_v1 and their v2 forms")

    batch_get = batch_set = get
    set = get

    def get_stats(self) -> StorageMetrics:
        """Return the page counts and throughput of the transfers since the last call, for SGLang's metrics."""
        stats = StorageMetrics()
        while self._samples:
            stored, pages, rate = self._samples.popleft()
            (stats.backup_pgs if stored else stats.prefetch_pgs).append(pages)
            (stats.backup_bandwidth if stored else stats.prefetch_bandwidth).append(rate)
        return stats

    def clear(self) -> None:
        """Raise ``ConfigError``, because one replica must not clear the cache that all replicas share."""
        raise ConfigError("an engine may not clear the shared cache", hint="Run p2pkv evict instead.")

    def close(self) -> None:
        """Disconnect from the agent."""
        self._pools.close()
