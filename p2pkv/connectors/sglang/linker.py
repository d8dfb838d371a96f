"""Implements SGLang's external KV cache linker interface, which moves KV pages directly between SGLang's GPU pools and
p2pkv. HiCache's host memory tier is not used.
"""

from __future__ import annotations

import weakref
from abc import ABCMeta
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final

from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker

from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.options import StoreOptions, parse_options
from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.arguments import current_arguments
from p2pkv.connectors.sglang.device_pools import DevicePool
from p2pkv.connectors.sglang.direct_copies import direct_copies
from p2pkv.connectors.sglang.equal_ranks import EqualRanks
from p2pkv.connectors.sglang.fetches import Query
from p2pkv.connectors.sglang.idle_linker import idle_linker_class
from p2pkv.connectors.sglang.interfaces import INTERFACE_ERRORS
from p2pkv.connectors.sglang.loads import Loads
from p2pkv.connectors.sglang.lookups import Lookups
from p2pkv.connectors.sglang.offloads import Node, Offloads
from p2pkv.connectors.sglang.pool_groups import pool_group
from p2pkv.connectors.sglang.pools import LAYER_MAJOR, RankPools
from p2pkv.connectors.sglang.prefixes import pass_prefixes_to_linker
from p2pkv.connectors.sglang.probe import probe_arguments
from p2pkv.connectors.sglang.ranks import AttentionGroup
from p2pkv.connectors.sglang.replicated_heads import find_replication
from p2pkv.connectors.sglang.scheduler_hooks import pass_scheduler_events
from p2pkv.connectors.sglang.startup_checks import check_sglang
from p2pkv.connectors.sglang.windows import linker_windows
from p2pkv.errors import ConfigError

PREFIXES_MAX: Final = 256
"""Number of prefixes that are kept for SGLang's next lookups and offloads."""

_linked: weakref.WeakSet[Any] = weakref.WeakSet()
"""The SGLang KV pool allocators that already have a p2pkv connector attached. Attaching a second connector to an
allocator is rejected, because the model weights may have changed since the first connector was created.
"""


def _reject_unsupported_arguments() -> None:
    arguments = current_arguments()
    if arguments.get("dllm_algorithm"):
        raise ConfigError(
            "p2pkv's linker does not support --dllm-algorithm: SGLang would not start the loads of its hits",
            hint="Remove the linker's flags.",
        )
    is_before_1_0 = not hasattr(UnifiedCacheLinker, "supported_load_modes")
    if is_before_1_0 and arguments.get("disaggregation_mode") == "decode":
        raise ConfigError(
            "p2pkv's linker does not support decoders before SGLang 1.0: they would never free the offloaded pages",
            hint="Remove the linker's flags from the decoder.",
        )


class _UnannouncedRequest:
    """Stands for a request of which the linker knows only the ID."""

    def __init__(self, rid: str) -> None:
        self.rid = rid


class _IdleIfUnsupported(ABCMeta):
    """Gives SGLang an idle linker in place of one that cannot work with it. SGLang accepts a class, but no factory."""

    def __call__(cls, *arguments: Any, **named: Any) -> Any:
        linker = object.__new__(cls)  # type: ignore[var-annotated,arg-type]
        try:
            check_sglang(cls)
            pass_scheduler_events(cls)
            linker.__init__(*arguments, **named)
        except CheckFailed as failure:
            problem = failure.detail
        except INTERFACE_ERRORS as error:
            log.warning("p2pkv: cannot start the linker", exc_info=True)
            problem = f"{type(error).__name__}: {error}"
        else:
            return linker
        for name in ("_equal_ranks", "_copies", "_cell"):
            opened = getattr(linker, name, None)
            if opened is not None:
                opened.close()
        return idle_linker_class(problem)(*arguments, **named)


class P2PKVLinker(UnifiedCacheLinker, metaclass=_IdleIfUnsupported):  # type: ignore[misc]
    """The p2pkv implementation of SGLang's ``UnifiedCacheLinker``, the interface that connects SGLang's GPU KV pools to
    an external KV cache.

    All methods run on SGLang's scheduler thread. They leave all waits for the agent to background threads.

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
        _reject_unsupported_arguments()
        _linked.add(params.token_to_kv_pool_allocator)
        self.forward_stream = forward_stream
        self._ranks = AttentionGroup(params)
        group, self._is_plain = pool_group(params, components)
        replication = find_replication(group, params, self._ranks)
        self._group = replication.group
        options = parse_options(StoreOptions, extra_config or {}, "linker")
        self._cell = RankPools(options, self._ranks.rank)
        self.pools = self._group.entry_map
        self._copies = direct_copies(next(iter(self.pools.values())).kv_buffer[0].device, self._cell)
        self._devices = {name: DevicePool(entry, self._copies) for name, entry in self.pools.items()}
        self._windows = linker_windows(params)
        self._page_tokens: int = params.page_size
        for name, equal_ranks in replication.equal_ranks.items():
            self._register(name, equal_ranks)
        self._equal_ranks = EqualRanks(replication, self._ranks, self._devices, self._cell, self._register)
        if not self._ranks.all(self._cell.loads):  # a check may fail on one node only
            self._cell.loads = False
            self._cell.store.withdraw()
        self._loads = Loads(self._devices, self._group.num_layers)
        self.layer_done_counter = self._loads.counter
        # SGLang 1.0 has no such method, and waits for the layer of a recurrent state by itself.
        if PoolName.MAMBA in self.pools and hasattr(params.req_to_token_pool, "register_layer_transfer_counter"):
            params.req_to_token_pool.register_layer_transfer_counter(self.layer_done_counter)
        self._offloads = Offloads(self._cell, self._devices, self._equal_ranks)
        self._prefixes: OrderedDict[str, list[str]] = OrderedDict()
        self.path_slots: Callable[[], Any] | None = None
        self.lookups = Lookups(
            self._cell, self._ranks, self._query_of, page_tokens=params.page_size, deadline_s=options.deadline_ms / 1000
        )
        self._wrapper: Any = None
        """SGLang's side of this linker, once it has announced a request."""
        self._probed: list[Query] | None = None
        self._unannounced: _UnannouncedRequest | None = None
        pass_prefixes_to_linker(P2PKVLinker)

    def _register(self, name: str, equal_ranks: int) -> None:
        """Give a pool the layout that so many ranks share."""
        entry = self.pools[name]
        shapes = digest([(tuple(buffer.shape[1:]), buffer.dtype) for buffer in entry.kv_buffer])
        spans_ranks = self._ranks.rank.dcp_size > 1 and entry.indices_from_pool == PoolName.KV
        window_tokens = self._windows.get(entry.indices_from_pool, 0)
        self._cell.add(
            name,
            equal_ranks=equal_ranks,
            dtype=entry.kv_buffer[0].dtype,
            page_tokens=self._page_tokens if spans_ranks or window_tokens else entry.page_size,
            page_bytes=self._devices[name].page_bytes,
            order=f"{LAYER_MAJOR if self._is_plain else shapes}/from {getattr(entry.device_pool, 'start_layer', 0)}",
            window_tokens=window_tokens,
        )

    def set_prefix(self, page: str, prefix: list[str]) -> None:
        """Record the keys of the pages before the one with which a lookup or an offload will start."""
        self._prefixes[page] = prefix
        self._prefixes.move_to_end(page)
        if len(self._prefixes) > PREFIXES_MAX:
            self._prefixes.popitem(last=False)

    def _prefix_of(self, keys: list[str]) -> list[str]:
        return self._prefixes.get(keys[0], []) if keys else []

    # --- loads

    def enqueue(self, wrapper: Any, request: Any) -> None:
        """Start to fetch the pages of a request that SGLang has queued."""
        self._wrapper = wrapper
        if self._cell.loads:
            self._equal_ranks.on_request()
            self.lookups.enqueue(request)

    def is_ready(self, rid: str) -> bool:
        """Return whether the scheduler may admit a request.

        Pages are compared only here, because SGLang may queue a request while it has released its GPU memory.
        """
        self._equal_ranks.compare_first_pages(self._ready_events)
        return self.lookups.is_ready(rid)

    def _query_of(self, request: Any) -> Query | None:
        """Let SGLang match a request with its radix tree, and return what it would look up."""
        wrapper = self._wrapper
        if wrapper.cache.session.will_lend_record(request):  # a match would take its streaming session's pages
            return None
        metrics = getattr(wrapper, "metrics", None)
        queries: list[Query] = []
        self._probed = queries
        wrapper.metrics = None  # or SGLang would count a miss
        try:
            request.init_next_round_input(wrapper.cache, **probe_arguments())
        finally:
            self._probed = None
            wrapper.metrics = metrics
        return queries[0] if queries else None

    def lookup(self, rid: str, transfers: list[PoolTransfer]) -> list[int]:
        """Return the longest prefix, in pages, that is guaranteed to load. All ranks return the same length.

        If SGLang does not announce its requests, this is a collective that waits for the fetch.
        """
        pools = self._group.resolve_transfers(transfers)
        if not pools or not self._cell.loads:  # pinned blocks may be those of earlier weights
            return []
        if not self._equal_ranks.are_known:  # the lookup is repeated if they become known before the request's turn
            return []
        keys = next(list(each.keys) for each in transfers if each.name == PoolName.KV)
        query = Query(keys, self._prefix_of(keys), pools)
        if self._probed is not None:
            self._probed.append(query)
            return []
        if self._wrapper is None:
            request = _UnannouncedRequest(rid)
            self.lookups.wait_for(request, query)
            self._unannounced = request  # keeps its lookup alive
        pages = self.lookups.hit(rid, keys)
        return [pages] if pages else []

    def load(self, rid: str, transfers: list[PoolTransfer]) -> bool:
        """Queue a request's KV load for the next batch. Return False if there is nothing to load.

        The return value is the same on all ranks.
        """
        if not (pools := self._group.resolve_transfers(transfers, allow_partial=True, allow_missing_kv=True)):
            return False
        self._loads.queue(rid, self.lookups.take(rid), pools)
        self._offloads.on_loaded(pools)
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        """Cancel a load that has not started, and return whether there was one."""
        return self._loads.cancel(rid)

    def start_layer_wise_loading(self) -> int:
        """Start the queued KV loads in the background.

        Returns the index of the layer completion counter that the forward pass waits on, or -1 if no loads are queued.
        """
        return self._loads.start(self._ready_events()) if self._loads.are_queued else -1

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        """Return whether all model layers of a batch of KV loads have been copied to the GPU."""
        return bool(self.layer_done_counter.finish(counter_index))

    # --- offloads

    def offload(self, transfers: list[PoolTransfer], session_id: str | None = None) -> bool:
        """Start storing GPU KV pages in p2pkv in the background, and return whether the offload was started. SGLang
        does not free the pages until it has collected the result of the offload.
        """
        pools = self._group.resolve_transfers(transfers, allow_partial=True)
        if not pools:
            return False
        kv_keys = next((list(each.keys) for each in transfers if each.name == PoolName.KV), [])
        prefix = self._prefix_of(kv_keys)
        self._equal_ranks.compare_offloaded(pools, self._ready_events)
        checked = self._offloads.prefix_to_check(prefix, kv_keys)
        prefix_pools = self._transfers_of_prefix(checked, len(prefix) + len(kv_keys)) if checked else []
        return self._offloads.start(Node(pools, kv_keys, prefix, prefix_pools), self._ready_events())

    def _transfers_of_prefix(self, prefix: list[str], path_pages: int) -> list[PoolTransfer]:
        """Describe the first full-attention pages of the path to a node. SGLang's lock on the node covers them too."""
        if self.path_slots is None:
            return []
        path_slots = self.path_slots()
        if len(path_slots) != path_pages * self._page_tokens:
            return []
        slots = path_slots[: len(prefix) * self._page_tokens].long()
        pages = PoolTransfer(name=PoolName.KV, device_indices=slots, keys=prefix)
        return list(self._group.resolve_transfers([pages], allow_partial=True))

    def drain_offloads(self) -> None:
        """Wait until no offload reads GPU memory."""
        self._offloads.drain()

    def num_completed_offloads(self) -> int:
        """Return the number of completed offloads."""
        return self._offloads.count_completed()

    def pop_completed_offload(self) -> bool:
        """Remove the oldest completed offload, and return whether it succeeded."""
        return self._offloads.pop_completed()

    def reset(self) -> None:
        """Cancel the queued KV loads, and wait for all in-flight copies to and from GPU pages to finish."""
        self.lookups.reset()
        self._loads.reset()
        self._offloads.reset()

    def close(self) -> None:
        """Stop the copy threads and disconnect from the agent."""
        self.lookups.close()
        self._loads.close()
        self._offloads.close()
        self._equal_ranks.close()
        if self._copies is not None:
            self._copies.close()
        self._cell.close()

    def _ready_events(self) -> list[Any]:
        """Record and return the CUDA events that a copy must wait for.

        The events complete once the page indices are computed and no forward pass is using the KV pages.
        """
        if hasattr(self, "record_transfer_ready"):
            return [self.record_transfer_ready()]
        return list(self.record_offload_ready())
