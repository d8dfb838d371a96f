"""Implements SGLang's external KV cache linker interface, which moves KV pages directly between SGLang's GPU pools and
p2pkv. HiCache's host memory tier is not used.

SGLang aborts a request whose KV load fails. A lookup therefore reports a hit only for blocks that are already fetched
and pinned in the agent's shared memory. The subsequent load then succeeds even if the agent evicts blocks or exits.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import LayerWiseLoadCounter, UnifiedCacheLinker

from p2pkv import _native
from p2pkv.connectors.format_items import digest
from p2pkv.connectors.options import StoreOptions, parse_options
from p2pkv.connectors.sglang.copy_thread import CopyThread
from p2pkv.connectors.sglang.device_pools import DevicePool
from p2pkv.connectors.sglang.offloads import Offloads
from p2pkv.connectors.sglang.pool_groups import pool_group
from p2pkv.connectors.sglang.pools import LAYER_MAJOR, RankPools, keys_of, restorable
from p2pkv.connectors.sglang.prefixes import pass_prefixes_to_linker
from p2pkv.connectors.sglang.ranks import AttentionGroup
from p2pkv.connectors.store import log
from p2pkv.errors import ConfigError

FETCH_ATTEMPTS: Final = 2
"""Maximum number of prefixes that a lookup tries to fetch. If a block of the longest prefix cannot be fetched, the
second attempt falls back to an earlier state checkpoint or window. Each attempt blocks SGLang's scheduler.
"""
OFFER_TTL_S: Final = 5.0
OFFERS_MAX: Final = 64
"""Maximum number of prefix lookup results whose KV blocks stay pinned in the agent's shared memory.

A limit is needed because SGLang never releases a lookup result that it does not use. At the limit, the oldest result is
dropped. This is safe, because SGLang repeats the lookup before loading.
"""
REQUESTS_MAX: Final = 1_024
"""The number of request IDs that are remembered, because SGLang repeats the lookup of a request while it waits."""
PREFIXES_MAX: Final = 256
"""Number of prefixes that are kept for SGLang's next lookups and offloads."""

_linked: weakref.WeakSet[Any] = weakref.WeakSet()
"""The SGLang KV pool allocators that already have a p2pkv connector attached. Attaching a second connector to an
allocator is rejected, because the model weights may have changed since the first connector was created.
"""


class _Offer(contextlib.ExitStack):
    """The KV blocks found by one request's lookup, keyed by pool name and cache key.

    The blocks stay pinned in the arena until this object is closed.
    """

    def __init__(self) -> None:
        super().__init__()
        self.blocks: dict[tuple[str, str], memoryview] = {}
        self.expires_at = 0.0
        self.transfers: list[PoolTransfer] = []

    def has(self, name: str, keys: list[str]) -> list[bool]:
        """Return, for each key, whether the named pool's block is pinned."""
        return [(name, key) in self.blocks for key in keys]


class P2PKVLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """The p2pkv implementation of SGLang's ``UnifiedCacheLinker``, the interface that connects SGLang's GPU KV pools to
    an external KV cache.

    All methods run on SGLang's scheduler thread. :meth:`lookup` blocks the scheduler thread while it fetches KV blocks.

    Raises:
        ConfigError: this engine's KV cache cannot be shared.
    """

    supported_load_modes = ("layer_wise",)

    def __init__(
        self,
        server_args: object,
        params: Any,
        *,
        components: Any,
        extra_config: Mapping[str, Any] | None = None,
        forward_stream: Any = None,
    ) -> None:
        if params.token_to_kv_pool_allocator in _linked:
            raise ConfigError("SGLang can create its p2pkv KV connector only once, at startup", hint="Restart SGLang.")
        _linked.add(params.token_to_kv_pool_allocator)
        self.forward_stream = forward_stream
        self._ranks = AttentionGroup(params)
        self._group, plain = pool_group(params, components)
        place = self._ranks.rank
        self._cell = RankPools(parse_options(StoreOptions, extra_config or {}, "linker"), place)
        self.pools = self._group.entry_map
        self._devices = {name: DevicePool(entry) for name, entry in self.pools.items()}
        for name, entry in self.pools.items():
            shapes = digest([(tuple(buffer.shape[1:]), buffer.dtype) for buffer in entry.kv_buffer])
            spans_ranks = place.dcp_size > 1 and entry.indices_from_pool == PoolName.KV
            self._cell.add(
                name,
                replicated=self._group.rank_replicated,
                dtype=entry.kv_buffer[0].dtype,
                page_tokens=params.page_size if spans_ranks else entry.page_size,
                page_bytes=sum(self._devices[name].sizes),
                order=f"{LAYER_MAJOR if plain else shapes}/from {getattr(entry.device_pool, 'start_layer', 0)}",
            )
        self.layer_done_counter = LayerWiseLoadCounter(self._group.num_layers)
        # SGLang 1.0 has no such method, and waits for the layer of a recurrent state by itself.
        if PoolName.MAMBA in self.pools and hasattr(params.req_to_token_pool, "register_layer_transfer_counter"):
            params.req_to_token_pool.register_layer_transfer_counter(self.layer_done_counter)
        self._offers: OrderedDict[str, _Offer] = OrderedDict()
        self._queued: dict[str, _Offer] = {}
        device = next(iter(self._devices.values())).device
        self._loader = CopyThread("p2pkv-load", device)
        is_writer = place.shard(replicated=self._group.rank_replicated).tp_rank == place.tp_rank
        self._offloads = Offloads(self._cell, self._devices, is_writer=is_writer)
        self._prefixes: OrderedDict[str, list[str]] = OrderedDict()
        self._looked_up: deque[str] = deque(maxlen=REQUESTS_MAX)
        pass_prefixes_to_linker(P2PKVLinker)

    def set_prefix(self, page: str, prefix: list[str]) -> None:
        """Record the keys of the pages before the one with which a lookup or an offload will start."""
        self._prefixes[page] = prefix
        self._prefixes.move_to_end(page)
        if len(self._prefixes) > PREFIXES_MAX:
            self._prefixes.popitem(last=False)

    def _prefix_of(self, keys: list[str]) -> list[str]:
        return self._prefixes.get(keys[0], []) if keys else []

    # --- loads

    def lookup(self, rid: str, transfers: list[PoolTransfer]) -> list[int]:
        """Fetch a request's KV blocks and pin them in the arena. Return the prefix lengths, in pages, that are
        guaranteed to load.

        This is a collective operation, and all ranks return the same lengths. SGLang 1.0 would otherwise repeat the
        lookup on only the ranks with a longer prefix, which would then wait forever for the others.
        """
        if not (pools := self._group.resolve_transfers(transfers)):
            return []
        keys = next(list(each.keys) for each in transfers if each.name == PoolName.KV)
        offer = self._offers.pop(rid, None) or _Offer()
        self._release_offers(OFFERS_MAX - 1)
        if not (repeated := rid in self._looked_up):
            self._looked_up.append(rid)
        if lengths := self._fetch_prefix(offer, pools, keys, repeated=repeated):
            self._offers[rid], offer.expires_at = offer, time.monotonic() + OFFER_TTL_S
        else:
            offer.close()
        return lengths

    def _fetch_prefix(self, offer: _Offer, pools: list[PoolTransfer], keys: list[str], *, repeated: bool) -> list[int]:
        """Pin the longest prefix that every pool of every rank can restore, and return its restorable lengths.

        Every branch depends only on values that the ranks have agreed on. A rank without an agent therefore takes part
        in the same collectives as the others, and reports that it has no blocks.
        """
        trailing = [each for each in pools if each.hit_policy == PoolHitPolicy.TRAILING_PAGES]
        full = [each for each in pools if each.hit_policy != PoolHitPolicy.TRAILING_PAGES]
        prefix = self._prefix_of(keys)
        available = {each.name: self._cell.present(each.name, keys, prefix, repeated=repeated) for each in pools}

        def agreed(present: Mapping[str, list[bool]]) -> list[int]:
            lengths = set.intersection(*(restorable(each, present[each.name]) for each in pools))
            return self._ranks.intersect(lengths, len(keys))

        def fetch(name: str, pages: slice) -> None:
            self._hold(offer, name, keys[pages])
            available[name][pages] = offer.has(name, keys[pages])

        for _ in range(FETCH_ATTEMPTS):
            if not (end := max(agreed(available), default=0)):
                break
            # States and windows come first: the index may be stale, and attention pages are useless without them.
            for each in trailing:
                fetch(each.name, slice(max(0, end - len(each.keys)), end))
            if trailing and end not in agreed(available):
                continue
            for each in full:
                fetch(each.name, slice(end))
            if pinned := agreed({each.name: offer.has(each.name, keys) for each in pools}):
                return pinned
        return []

    def _hold(self, offer: _Offer, name: str, keys: list[str]) -> None:
        if missing := [key for key in keys if (name, key) not in offer.blocks]:
            held = offer.enter_context(self._cell.store.hold(self._cell.layouts[name], keys_of(missing)))
            offer.blocks |= {(name, key): at for key, at in zip(missing, held.blocks, strict=True) if at is not None}

    def _release_offers(self, keep: int) -> None:
        offers = self._offers
        while len(offers) > keep or (offers and next(iter(offers.values())).expires_at < time.monotonic()):
            offers.popitem(last=False)[1].close()

    def load(self, rid: str, transfers: list[PoolTransfer]) -> bool:
        """Queue a request's KV load for the next batch. Return False if there is nothing to load.

        The return value is the same on all ranks.
        """
        if not (pools := self._group.resolve_transfers(transfers, allow_partial=True, allow_missing_kv=True)):
            return False
        offer = self._offers.pop(rid, None) or _Offer()
        self._queued[rid] = offer
        offer.transfers = pools
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        """Cancel a load that has not started, and return whether there was one."""
        if (offer := self._queued.pop(rid, None)) is not None:
            offer.close()
        return offer is not None

    def start_layer_wise_loading(self) -> int:
        """Start the queued KV loads in the background.

        Returns the index of the layer completion counter that the forward pass waits on, or -1 if no loads are queued.
        """
        if not self._queued:
            return -1
        index: int = self.layer_done_counter.update_producer()
        self._loader.submit(self._load, index, list(self._queued.values()), self._ready_events())
        self._queued.clear()
        return index

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        """Return whether all model layers of a batch of KV loads have been copied to the GPU."""
        return bool(self.layer_done_counter.finish(counter_index))

    def _load(self, index: int, offers: list[_Offer], ready_events: list[Any]) -> None:
        try:
            with self._loader.copying_after(ready_events):
                work = []
                for offer in offers:
                    for each in offer.transfers:
                        self._hold(offer, each.name, each.keys)
                        pool = self._devices[each.name]
                        addresses = [_native.address_of(offer.blocks[each.name, key]) for key in each.keys]
                        work.append((pool, pool.rows(each.host_indices), np.array(addresses, np.int64)))
                for layer in range(self._group.num_layers):
                    for pool, rows, blocks in work:
                        pool.write(layer, rows, blocks)
                    self._loader.synchronize()
                    self.layer_done_counter.complete(index, layer)
        except Exception as error:  # the forward pass must be notified of every failure
            log.exception("p2pkv: loading KV pages into SGLang failed")
            self.layer_done_counter.fail(index, error)
        finally:
            for offer in offers:
                offer.close()

    # --- offloads

    def offload(self, transfers: list[PoolTransfer], session_id: str | None = None) -> bool:
        """Start storing GPU KV pages in p2pkv in the background, and return whether the offload was started. SGLang
        does not free the pages until it has collected the result of the offload.
        """
        pools = self._group.resolve_transfers(transfers, allow_partial=True)
        if not pools:
            return False
        kv_keys = next((list(each.keys) for each in transfers if each.name == PoolName.KV), [])
        self._offloads.start(pools, kv_keys, self._prefix_of(kv_keys), self._ready_events())
        return True

    def num_completed_offloads(self) -> int:
        """Return the number of completed offloads.

        Also unpins the blocks of expired lookup results, since SGLang calls this method in every scheduler iteration.
        """
        self._release_offers(OFFERS_MAX)
        return self._offloads.count_completed()

    def pop_completed_offload(self) -> bool:
        """Remove the oldest completed offload, and return whether it succeeded."""
        return self._offloads.pop_completed()

    def reset(self) -> None:
        """Cancel the queued KV loads, and wait for all in-flight copies to and from GPU pages to finish."""
        for rid in list(self._queued):
            self.cancel_queued_load(rid)
        self._release_offers(0)
        self._loader.submit(bool).result()
        self._offloads.reset()
        self.layer_done_counter.reset()

    def close(self) -> None:
        """Stop the copy threads and disconnect from the agent."""
        self._loader.shutdown()
        self._offloads.close()
        self._cell.close()

    def _ready_events(self) -> list[Any]:
        """Record and return the CUDA events that a copy must wait for.

        The events complete once the page indices are computed and no forward pass is using the KV pages.
        """
        if hasattr(self, "record_transfer_ready"):
            return [self.record_transfer_ready()]
        return list(self.record_offload_ready())
