"""The linker: SGLang's device pools and the cell, without HiCache's host tier.

SGLang aborts a request whose load fails. So a lookup offers only blocks that it has brought into the arena and *holds*
there: after that neither an eviction nor the end of any agent can fail the load.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

import numpy as np
import torch
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import LayerWiseLoadCounter, UnifiedCacheLinker

from p2pkv import _native
from p2pkv.connectors.cuda_runtime import enter_device, side_stream
from p2pkv.connectors.identity import digest
from p2pkv.connectors.options import StoreOptions, options_of
from p2pkv.connectors.sglang.device_pools import STAGING_BYTES, DevicePool, pool_group
from p2pkv.connectors.sglang.pools import LAYER_MAJOR, Place, Pools, keys_of, restorable
from p2pkv.connectors.store import log
from p2pkv.errors import ConfigError
from p2pkv.types import Status

OFFER_S: Final = 5.0
OFFERS_MAX: Final = 64
"""SGLang does not say when it has no use for an offer. It looks a request up again right before it loads."""

_linked: weakref.WeakSet[Any] = weakref.WeakSet()
"""The allocators of engines that have had a linker. Their weights may have changed since, and so may the files."""


class _Offer(contextlib.ExitStack):
    """Blocks that are held for one request, by pool and key, until this is closed."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks: dict[tuple[str, str], memoryview] = {}
        self.until = 0.0
        self.transfers: list[PoolTransfer] = []


class P2PKVLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """For the scheduler's thread, which waits in :meth:`lookup` while blocks are pulled.

    Raises:
        ConfigError, LayoutMismatch: this engine's KV cannot be shared; says why.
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
            raise ConfigError("p2pkv's linker is attached only once, when SGLang starts", hint="Restart SGLang.")
        _linked.add(params.token_to_kv_pool_allocator)
        self.forward_stream = forward_stream
        tp_rank, tp = 0, 1
        if torch.distributed.is_initialized():
            ranks = params.attn_tp_cache_group or params.tp_cache_group
            tp_rank, tp = torch.distributed.get_rank(ranks), torch.distributed.get_world_size(ranks)
        place = Place(params.pp_rank, params.pp_size, params.attn_cp_rank, params.attn_cp_size, tp_rank, tp)
        self._cell = Pools(options_of(StoreOptions, extra_config or {}, "linker"), place)
        self._group, plain = pool_group(params, components)
        self.pools = self._group.entry_map
        self._devices = {name: DevicePool(entry) for name, entry in self.pools.items()}
        self._stores = not self._group.rank_replicated or tp_rank == 0
        for name, entry in self.pools.items():
            shapes = digest([(tuple(buffer.shape[1:]), buffer.dtype) for buffer in entry.kv_buffer])
            self._cell.add(
                name,
                replicated=self._group.rank_replicated,
                dtype=entry.kv_buffer[0].dtype,
                page_tokens=entry.page_size,
                page_bytes=sum(self._devices[name].sizes),
                order=f"{LAYER_MAJOR if plain else shapes}/from {getattr(entry.device_pool, 'start_layer', 0)}",
            )
        self.layer_done_counter = LayerWiseLoadCounter(self._group.num_layers)
        # SGLang 1.0 has no such method, and makes the state wait for its layer by itself.
        if PoolName.MAMBA in self.pools and hasattr(params.req_to_token_pool, "register_layer_transfer_counter"):
            params.req_to_token_pool.register_layer_transfer_counter(self.layer_done_counter)
        self._offers: OrderedDict[str, _Offer] = OrderedDict()
        self._queued: dict[str, _Offer] = {}
        self._offloads: deque[Future[bool]] = deque()
        device = next(iter(self._devices.values())).device
        self._loader = _CopyThread("p2pkv-load", device)
        self._offloader = _CopyThread("p2pkv-offload", device)

    # --- loads

    def lookup(self, rid: str, transfers: list[PoolTransfer]) -> list[int]:
        """The lengths of prefix, in pages, that are sure to load."""
        if not (pools := self._group.resolve_transfers(transfers)):
            return []
        keys = next(list(each.keys) for each in transfers if each.name == PoolName.KV)

        def lengths(present: Callable[[str], list[bool]]) -> list[int]:
            return sorted(set.intersection(*(restorable(each, present(each.name)) for each in pools)))

        if not (known := lengths(lambda name: self._cell.present(name, keys))):
            return []
        offer = self._offers.pop(rid, None) or _Offer()
        self._forget_offers(OFFERS_MAX - 1)
        for each in pools:
            window = len(each.keys) if each.hit_policy == PoolHitPolicy.TRAILING_PAGES else known[-1]
            self._hold(offer, each.name, keys[: known[-1]][-window:])
        self._offers[rid], offer.until = offer, time.monotonic() + OFFER_S
        return lengths(lambda name: [(name, key) in offer.blocks for key in keys])

    def _hold(self, offer: _Offer, name: str, keys: list[str]) -> None:
        if missing := [key for key in keys if (name, key) not in offer.blocks]:
            held = offer.enter_context(self._cell.store.hold(self._cell.layouts[name], keys_of(missing)))
            offer.blocks |= {(name, key): at for key, at in zip(missing, held.blocks, strict=True) if at is not None}

    def _forget_offers(self, keep: int) -> None:
        offers = self._offers
        while len(offers) > keep or (offers and next(iter(offers.values())).until < time.monotonic()):
            offers.popitem(last=False)[1].close()

    def load(self, rid: str, transfers: list[PoolTransfer]) -> bool:
        """All ranks answer alike."""
        if not (pools := self._group.resolve_transfers(transfers, allow_partial=True, allow_missing_kv=True)):
            return False
        offer = self._offers.pop(rid, None) or _Offer()
        self._queued[rid] = offer
        offer.transfers = pools
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        """Before it has begun."""
        if (offer := self._queued.pop(rid, None)) is not None:
            offer.close()
        return offer is not None

    def start_layer_wise_loading(self) -> int:
        """The forward pass may begin: it waits for each layer."""
        if not self._queued:
            return -1
        index: int = self.layer_done_counter.update_producer()
        self._loader.submit(self._load, index, list(self._queued.values()), self._earlier())
        self._queued.clear()
        return index

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        """Whether every layer has come."""
        return bool(self.layer_done_counter.finish(counter_index))

    def _load(self, index: int, offers: list[_Offer], earlier: list[Any]) -> None:
        try:
            with self._loader.copying_after(earlier):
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
        except Exception as error:  # the forward pass must hear of any
            log.exception("p2pkv: a load failed")
            self.layer_done_counter.fail(index, error)
        finally:
            for offer in offers:
                offer.close()

    # --- offloads

    def offload(self, transfers: list[PoolTransfer], session_id: str | None = None) -> bool:
        """SGLang keeps the pages until the result is taken."""
        if not self._cell.shares or not (pools := self._group.resolve_transfers(transfers, allow_partial=True)):
            return False
        self._offloads.append(self._offloader.submit(self._offload, pools * self._stores, self._earlier()))
        return True

    def _offload(self, pools: list[PoolTransfer], earlier: list[Any]) -> bool:
        with self._offloader.copying_after(earlier):
            for each in pools:
                pool = self._devices[each.name]
                rows, most = pool.rows(each.host_indices), max(1, STAGING_BYTES // sum(pool.sizes))
                for at in range(0, len(rows), most):
                    if not self._put(each.name, each.keys[at : at + most], pool.read(rows[at : at + most]).numpy()):
                        return False
        return True

    def _put(self, name: str, keys: list[str], blocks: Any) -> bool:
        layout = self._cell.layouts[name]
        return {*self._cell.store.put(layout, keys_of(keys), lambda at, to: _native.copy(to, blocks[at]))} == {
            Status.OK
        }

    def num_completed_offloads(self) -> int:
        """Asked in every turn of the scheduler."""
        self._forget_offers(OFFERS_MAX)
        return next((n for n, each in enumerate(self._offloads) if not each.done()), len(self._offloads))

    def pop_completed_offload(self) -> bool:
        """Whether the oldest one is stored."""
        if (error := (oldest := self._offloads.popleft()).exception()) is not None:
            log.error("p2pkv: an offload failed", exc_info=error)
        return error is None and oldest.result()

    def reset(self) -> None:
        """Returns when nothing uses the device's pages any more."""
        for rid in list(self._queued):
            self.cancel_queued_load(rid)
        self._forget_offers(0)
        for thread in (self._loader, self._offloader):
            thread.submit(bool).result()
        self._offloads.clear()
        self.layer_done_counter.reset()

    def close(self) -> None:
        """Leave the agent."""
        self._loader.shutdown()
        self._offloader.shutdown()
        self._cell.store.close()

    def _earlier(self) -> list[Any]:
        """Events after which the indices of the pages are computed, and no forward pass uses the pages."""
        if hasattr(self, "record_transfer_ready"):
            return [self.record_transfer_ready()]
        return list(self.record_offload_ready())


class _CopyThread(ThreadPoolExecutor):
    """A thread that is on the engine's device, with a stream of its own as its current one."""

    def __init__(self, name: str, device: torch.device) -> None:
        super().__init__(1, thread_name_prefix=name, initializer=self._enter)
        self._device = device
        self._stream: Any = None

    def _enter(self) -> None:
        if self._device.type == "cpu":
            return
        module = torch.get_device_module(self._device)
        if self._device.type == "cuda":
            enter_device(self._device.index)
            self._stream = side_stream()
        else:
            module.set_device(self._device)
            self._stream = module.Stream()
        module.set_stream(self._stream)

    def synchronize(self) -> None:
        """Wait for the copies that were queued so far."""
        if self._stream is not None:
            self._stream.synchronize()

    @contextlib.contextmanager
    def copying_after(self, events: list[Any]) -> Iterator[None]:
        """Wait for the events on entry, and for all copies on exit. Call it on this thread."""
        with torch.inference_mode():
            for event in events if self._stream is not None else ():
                event.synchronize()
            try:
                yield
            finally:
                self.synchronize()
