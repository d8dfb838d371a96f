"""Removes the blocks that were deleted from the cell from SGLang's radix tree and HiCache's host memory.

SGLang can neither remove a given prompt, nor a node that a request has locked. A deletion therefore evicts all unlocked
nodes, and does so again once the requests that have deleted blocks have ended. Until then, those blocks are not
stored, and new requests for them get a ``cache_salt``, so that they neither hit nor lock the old nodes. Their prompts
are not stored either.

All ranks must change their trees at the same point. The rank that receives the requests therefore follows the
deletions, and adds each to the requests that it broadcasts, as the abort of a request that does not exist. While
that rank has no agent, no rank stores anything, because none can tell what has been deleted.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import math
import secrets
import sys
import time
import weakref
from array import array
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final

import msgspec

from p2pkv.connectors.link.deletions import DeletedBlocks, DeletionWatch, PendingDeletions
from p2pkv.connectors.link.store import key_of, log
from p2pkv.types import Layout

SCHEDULER_MODULE: Final = "sglang.srt.managers.scheduler"
RECEIVER_MODULE: Final = "sglang.srt.managers.scheduler_components.request_receiver"
NEEDED_NAMES: Final = (
    ("mem_cache.base_prefix_cache", "EvictParams.num_tokens"),
    ("mem_cache.radix_cache", "RadixKey.page_aligned"),
    ("mem_cache.utils", "get_storage_hash_str"),
    ("mem_cache.unified_radix_cache", "UnifiedRadixCache.evict_host"),
    ("mem_cache.unified_radix_cache", "UnifiedRadixCache.full_evictable_size"),
)
"""What only a deletion uses. It is checked at startup, so that a deletion cannot crash the engine."""
EVICTIONS_MAX: Final = 6
"""Number of evictions that follow the last old request. Each copy between two of SGLang's tiers locks a node again."""
SALTED_KEYS_MAX: Final = 1 << 17
WAIT_S: Final = 3_600.0
"""Time in seconds after which a deletion stops waiting for old requests."""


class _Order(msgspec.Struct, frozen=True):
    """A message to all ranks: a deletion, the end of the wait for old requests, or only a change of ``is_behind``."""

    is_behind: bool
    salt: str = ""
    deleted: DeletedBlocks = DeletedBlocks()
    ends_wait: bool = False


class TreeDeletions:
    """Applies deletions to one rank's tree. Other threads may use only :attr:`is_behind` and :meth:`withholds`.

    Args:
        layouts: callback that returns the rank's current layouts.
    """

    def __init__(self, socket: str | None, name: str, layouts: Callable[[], Sequence[Layout]]) -> None:
        self._pending = PendingDeletions()
        self._watch = DeletionWatch(socket, name, layouts, self._pending.add, self._pending.wait_until_taken)
        self._is_watching = False
        self._ordered = DeletedBlocks()  # broadcast, but not yet received
        self._sent_is_behind = False
        self._received_is_behind = False
        self._give_up_at = math.inf
        self._deleted = DeletedBlocks()
        self._salt = ""
        self._salted_keys: dict[bytes, None] = {}  # oldest first; a later deletion of their prompts would miss them
        self._requests: weakref.WeakSet[Any] = weakref.WeakSet()
        self._old_requests: list[Any] = []
        self._awaited_copies: set[object] = set()
        self._evictions_left = 0

    def install(self) -> None:
        """Attach to this process's scheduler, if it has one. Any error means that this SGLang is unknown."""
        if SCHEDULER_MODULE in sys.modules:
            _hook_scheduler()
            _current[:] = [self]

    @property
    def is_behind(self) -> bool:
        """Whether any block may have been deleted unnoticed, so that stores must fail. Precedes :meth:`withholds`."""
        return self._watch.is_behind or self._received_is_behind

    def withholds(self, keys: Sequence[bytes]) -> bool:
        """Return whether any of these blocks must not be stored now."""
        if any(map(self._salted_keys.__contains__, keys)):
            return True
        return any(any(deleted.among(keys)) for deleted in (self._pending.blocks, self._ordered, self._deleted))

    def close(self) -> None:
        """Stop following deletions."""
        if self in _current:
            _current.clear()
        self._watch.close()

    def take_order(self) -> _Order | None:
        """Return the next order to broadcast, on the rank that receives the requests."""
        if not self._is_watching:
            self._is_watching = True
            self._watch.start()
        is_behind = self._watch.is_behind  # first, because it is cleared after the missed deletions are pending
        has_changed = is_behind != self._sent_is_behind
        self._sent_is_behind = is_behind
        if self._pending.blocks:
            self._ordered |= self._pending.blocks  # first, so that the blocks are withheld throughout
            self._give_up_at = time.monotonic() + WAIT_S
            return _Order(is_behind, secrets.token_hex(8), self._pending.take())
        if self._deleted and time.monotonic() > self._give_up_at:
            self._give_up_at = math.inf
            return _Order(is_behind, ends_wait=True)
        return _Order(is_behind) if has_changed else None

    def on_order(self, scheduler: Any, order: _Order) -> None:
        """Apply an order."""
        if order.ends_wait:
            log.warning("p2pkv: requests have locked deleted blocks for %g s, so SGLang may keep those", WAIT_S)
            self._old_requests = []
        if order.deleted:
            self._begin(scheduler.tree_cache, order)
        self._received_is_behind = order.is_behind

    def _begin(self, tree: Any, order: _Order) -> None:
        self._deleted |= order.deleted
        self._ordered = DeletedBlocks()
        self._salt = order.salt
        # Which ended requests are still in the set differs between the ranks.
        unfinished = [request for request in self._requests if _holds_pages(request) or not request.finished()]
        self._old_requests = [request for request in unfinished if self._has_deleted_blocks(tree, request)]
        self._awaited_copies = set()
        self._evictions_left = EVICTIONS_MAX
        log.info("p2pkv: a deletion empties the prefix cache, and waits for %d requests", len(self._old_requests))
        _evict_unlocked(tree)

    def advance(self, scheduler: Any) -> None:
        """Continue a deletion, once per iteration of the scheduler's loop."""
        if not self._deleted:
            return
        tree = scheduler.tree_cache
        if any(map(_holds_pages, self._old_requests)):
            return
        if self._old_requests and not set(map(id, self._old_requests)).isdisjoint(map(id, scheduler.waiting_queue)):
            return
        if not self._awaited_copies.isdisjoint(_copies_in_flight(tree)):
            return
        _evict_unlocked(tree)
        self._awaited_copies = _copies_in_flight(tree)
        self._evictions_left -= 1
        if not self._awaited_copies or not self._evictions_left:
            self._deleted = DeletedBlocks()
            self._old_requests = []

    def on_queued(self, scheduler: Any, request: Any) -> None:
        """Track a request, and keep a new one apart from the deleted nodes."""
        if request in self._requests:  # it was retracted
            return
        self._requests.add(request)
        if not self._deleted or not self._has_deleted_blocks(scheduler.tree_cache, request):
            return
        if request.session is None:
            request.cache_salt = f"{request.cache_salt or ''}p2pkv-{self._salt}"
            self._salted_keys.update(dict.fromkeys(_block_keys(scheduler.tree_cache, request)))
            for key in list(islice(self._salted_keys, max(0, len(self._salted_keys) - SALTED_KEYS_MAX))):
                del self._salted_keys[key]
        else:  # it must continue from its session's pages
            self._old_requests.append(request)

    def _has_deleted_blocks(self, tree: Any, request: Any) -> bool:
        return self._deleted.everything or any(self._deleted.among(_block_keys(tree, request)))


_current: list[TreeDeletions] = []
"""The instance of this process's scheduler, if it has one."""


def _holds_pages(request: Any) -> bool:
    """Return whether a request may lock nodes. A session keeps its last request's pages for as long as it is open."""
    return bool(request.kv.holds_kv) and not (request.session is not None and request.finished())


def _block_keys(tree: Any, request: Any) -> list[bytes]:
    from sglang.srt.mem_cache.radix_cache import RadixKey
    from sglang.srt.mem_cache.utils import get_storage_hash_str

    tokens = array("q", [*request.origin_input_ids, *request.output_ids])
    is_bigram = tree.tree_core.is_eagle
    if hasattr(RadixKey, "from_req"):
        key = RadixKey.from_req(request, tokens, is_bigram=is_bigram)
    else:
        key = RadixKey(tokens, request.extra_key, is_bigram=is_bigram, cache_salt=request.cache_salt)
    key = key.page_aligned(tree.page_size)
    return list(map(key_of, get_storage_hash_str(key, page_size=tree.page_size))) if len(key) else []


def _evict_unlocked(tree: Any) -> None:
    """Evict all nodes that nothing locks. Their windows and recurrent states go with them."""
    from sglang.srt.mem_cache.base_prefix_cache import EvictParams

    tree.evict(EvictParams(num_tokens=tree.full_evictable_size()))
    if tree.cache_controller is not None:
        tree.evict_host(tree.cache_controller.mem_pool_host.size)


def _copies_in_flight(tree: Any) -> set[object]:
    """Identify the copies that lock nodes. SGLang ends each at the same point on all ranks."""
    copies: set[object] = set()
    for name in ("queued_backups", "ongoing_write_through", "ongoing_load_back", "ongoing_backup"):
        copies.update((name, number) for number in getattr(tree, name, ()))
    if tree.linker is not None:
        copies.update(("offload", offload.lock_node_id) for offload in tree.linker.pending_offloads)
    return copies


@functools.cache
def _hook_scheduler() -> None:
    """Patch SGLang's scheduler and its receiver of requests, or neither."""
    from sglang.srt.managers.io_struct import AbortReq
    from sglang.srt.runtime_context import get_parallel

    for module, path in NEEDED_NAMES:
        functools.reduce(getattr, path.split("."), importlib.import_module(f"sglang.srt.{module}"))
    scheduler_class = sys.modules[SCHEDULER_MODULE].Scheduler
    receiver_class = sys.modules[RECEIVER_MODULE].SchedulerRequestReceiver
    broadcast = receiver_class._broadcast_reqs_across_ranks
    process = scheduler_class.process_input_requests
    enqueue = scheduler_class._add_request_to_queue
    inspect.signature(broadcast).bind_partial("receiver", recv_reqs=None, local_reqs=None)
    inspect.signature(process).bind_partial("scheduler", recv_reqs=None)
    inspect.signature(enqueue).bind_partial("scheduler", req=None)

    def is_order(request: Any) -> bool:
        # Clients choose only the ID of an abort, and no reason.
        return type(request) is AbortReq and (request.finished_reason or {}).get("type") == __name__

    @functools.wraps(broadcast)
    def on_broadcast(receiver: Any, recv_reqs: Any, local_reqs: Any = None, *arguments: Any, **named: Any) -> Any:
        receives_requests = recv_reqs is not None and get_parallel().pp_rank == 0
        order = _current[0].take_order() if _current and receives_requests else None
        if order is not None:
            reason = {"type": __name__, "message": msgspec.json.encode(order).decode()}
            local_reqs = [*(local_reqs or ()), AbortReq(rid=secrets.token_hex(16), finished_reason=reason)]
        return broadcast(receiver, recv_reqs, local_reqs, *arguments, **named)

    @functools.wraps(process)
    def on_requests(scheduler: Any, recv_reqs: Any, *arguments: Any, **named: Any) -> Any:
        for deletions in _current:
            for request in filter(is_order, recv_reqs):
                deletions.on_order(scheduler, msgspec.json.decode(request.finished_reason["message"], type=_Order))
            deletions.advance(scheduler)
        if any(map(is_order, recv_reqs)):  # a pipeline passes the original list on to its next stage
            recv_reqs = [request for request in recv_reqs if not is_order(request)]
        return process(scheduler, recv_reqs, *arguments, **named)

    @functools.wraps(enqueue)
    def on_enqueue(scheduler: Any, req: Any, *arguments: Any, **named: Any) -> Any:
        for deletions in _current:
            deletions.on_queued(scheduler, req)
        return enqueue(scheduler, req, *arguments, **named)

    receiver_class._broadcast_reqs_across_ranks = on_broadcast
    scheduler_class.process_input_requests = on_requests
    scheduler_class._add_request_to_queue = on_enqueue
