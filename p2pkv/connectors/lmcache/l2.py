"""An L2 storage adapter for the LMCache server.

Lookups do not pin chunks, so a chunk may be evicted between its lookup and its load.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.internal_api import L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.platform import create_event_notifier

from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.options import StoreOptions, parse_options
from p2pkv.connectors.link.store import Store, gather, key_of, log, scatter
from p2pkv.connectors.lmcache.recipes import server_context, server_recipe
from p2pkv.errors import ConfigError
from p2pkv.types import Layout, Status

THREADS: Final = 4
"""Number of threads for each type of LMCache task (store, lookup and load). Each type has its own thread pool, so that
lookups never queue behind store tasks.
"""


class Options(StoreOptions, frozen=True, kw_only=True):
    """Options of the LMCache L2 adapter. ``chunk_tokens`` is the server's chunk size, used in the agent's metrics."""

    chunk_tokens: int = 256


class _TaskPool:
    """A thread pool for one type of LMCache task. It keeps the results of completed tasks, and signals each completion
    through a file descriptor.
    """

    def __init__(self) -> None:
        self.results: dict[int, Any] = {}
        self.notifier = create_event_notifier()
        self.threads = ThreadPoolExecutor(THREADS, thread_name_prefix="p2pkv")

    def submit(self, task_id: int, work: Callable[[], list[int]], result: Callable[[list[int]], Any]) -> int:
        def on_done(done: Future[list[int]]) -> None:
            if (error := done.exception()) is not None:
                log.error("p2pkv: an LMCache store, lookup or load task failed", exc_info=error)
            self.results[task_id] = result([] if error else done.result())
            self.notifier.notify()

        self.threads.submit(work).add_done_callback(on_done)
        return task_id


def _bitmap(size: int, positions: list[int]) -> Bitmap:
    bits = Bitmap(size)
    bits.batched_set(positions)
    return bits


def _keys(keys: Sequence[Any], positions: Iterable[int]) -> list[bytes]:
    subset = (keys[at] for at in positions)
    return [key_of(repr((k.model_name, k.chunk_hash, k.kv_rank, k.object_group_id, k.cache_salt))) for k in subset]


class P2PKVL2Adapter(L2AdapterInterface):  # type: ignore[misc]
    """A thread-safe L2 adapter that stores the LMCache server's KV cache chunks in p2pkv.

    Raises:
        ConfigError: an option is invalid, or the ``revision`` option is missing.
    """

    def __init__(self, params: Mapping[str, Any], l1_memory_desc: object = None) -> None:
        super().__init__()
        self._options = parse_options(Options, params, "adapter")
        if not self._options.revision:
            hint = 'Set "revision" in adapter_params, and change it whenever the weights behind a model name change.'
            raise ConfigError('"revision" is required: LMCache\'s server cannot identify the weights', hint=hint)
        self._store = Store(self._options, "lmcache server")
        self._server = server_context()
        self._task_ids = itertools.count()
        self._stores, self._lookups, self._loads = _TaskPool(), _TaskPool(), _TaskPool()

    def get_store_event_fd(self) -> int:
        """Return the file descriptor that becomes readable when a store task completes."""
        return int(self._stores.notifier.fileno())

    def get_lookup_and_lock_event_fd(self) -> int:
        """Return the file descriptor that becomes readable when a lookup completes."""
        return int(self._lookups.notifier.fileno())

    def get_load_event_fd(self) -> int:
        """Return the file descriptor that becomes readable when a load completes."""
        return int(self._loads.notifier.fileno())

    def submit_store_task(self, keys: list[Any], objects: list[Any]) -> int:
        """Start storing chunks, and return the task ID. LMCache keeps the objects alive until the task completes."""
        return self._stores.submit(
            next(self._task_ids),
            lambda: self._transfer(self._store.put, keys, objects, gather),
            lambda done: L2StoreResult(len(done) == len(keys), sum(objects[at].get_size() for at in done)),
        )

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        """Return the results of the store tasks that completed since the last call, keyed by task ID."""
        return {task_id: self._stores.results.pop(task_id) for task_id in list(self._stores.results)}

    def submit_lookup_and_lock_task(self, keys: list[Any], group_layout_descs: Mapping[int, Any]) -> int:
        """Start looking up keys in the agent's block index, and return the task ID. The matching chunks are not locked
        against eviction.
        """

        def lookup() -> list[int]:
            formats = [group_layout_descs[key.object_group_id] for key in keys]
            return [
                at
                for layout, subset in self._by_layout(keys, [(fmt.shapes, fmt.dtypes) for fmt in formats]).items()
                for at in self._present(layout, keys, subset)
            ]

        return self._lookups.submit(next(self._task_ids), lookup, lambda found: _bitmap(len(keys), found))

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        """Return and remove a lookup's result, or return None if the lookup has not completed."""
        return self._lookups.results.pop(task_id, None)

    def submit_unlock(self, keys: list[Any]) -> None:
        """Do nothing. LMCache calls this method to unlock chunks after a lookup, but this adapter never
        locks chunks.
        """

    def submit_load_task(self, keys: list[Any], objects: list[Any]) -> int:
        """Start loading chunks into the given memory objects, and return the task ID."""
        return self._loads.submit(
            next(self._task_ids),
            lambda: self._transfer(self._store.get, keys, objects, lambda pieces, block: scatter(block, pieces)),
            lambda done: _bitmap(len(keys), done),
        )

    def query_load_result(self, task_id: int) -> Bitmap | None:
        """Return and remove a load's result, or return None if the load has not completed."""
        return self._loads.results.pop(task_id, None)

    def get_memory_tags(self) -> MemoryTags:
        """Describe this tier to LMCache as remote DRAM, since most chunks are on other hosts."""
        return MemoryTags(MemorySegment.DRAM, MemoryResidency.REMOTE)

    def report_status(self) -> dict[str, object]:
        """Return the adapter's status for LMCache's health report. The adapter always reports itself as healthy,
        because an unreachable agent only causes cache misses.
        """
        return {"is_healthy": True, "type": type(self).__name__, "agent_connected": self._store.client.connected}

    def close(self) -> None:
        """Wait for the tasks in flight, then disconnect from the agent."""
        for tasks in (self._stores, self._lookups, self._loads):
            tasks.threads.shutdown()
            tasks.notifier.close()
        self._store.close()

    def _transfer(
        self, transfer: Callable[..., Any], keys: list[Any], objects: list[Any], copy: Callable[..., None]
    ) -> list[int]:
        if not all(each.raw_tensor.is_cpu for each in objects):
            raise ConfigError("p2pkv requires LMCache's L1 cache to be in host memory")
        done = []
        for layout, subset in self._by_layout(
            keys, [(each.get_shapes(), each.get_dtypes()) for each in objects]
        ).items():
            segments = [[(objects[at].data_ptr, layout.block_bytes)] for at in subset]
            statuses = transfer(
                layout, _keys(keys, subset), lambda n, block, segments=segments: copy(segments[n], block)
            )
            done += [at for at, status in zip(subset, statuses, strict=True) if status is Status.OK]
        return done

    def _present(self, layout: Layout, keys: Sequence[Any], subset: Sequence[int]) -> Iterator[int]:
        """Yield the positions in ``subset`` whose keys are cached.

        Each rank and object group has its own chain of keys for the same tokens, so only the first chain is attributed.
        """
        chains = defaultdict(list)
        for at in subset:
            chains[keys[at].kv_rank, keys[at].object_group_id].append(at)
        for chain in chains.values():
            found = self._store.present(layout, _keys(keys, chain), before=None, attributed=chain[0] == 0)
            yield from itertools.compress(chain, found)

    def _by_layout(self, keys: Sequence[Any], formats: Sequence[tuple[Any, Any]]) -> dict[Layout, list[int]]:
        options, found = self._options, defaultdict(list)
        for at, (key, fmt) in enumerate(zip(keys, formats, strict=True)):
            found[key.model_name, tuple(zip(*fmt, strict=True))].append(at)
        layouts = {
            Layout(
                engine=f"lmcache/{digest([model, parts])}",
                model=options.model or model,
                revision=options.revision or "",
                tenant=options.tenant,
                kv_dtype=str(parts[0][1]).removeprefix("torch."),
                block_tokens=options.chunk_tokens,
                block_bytes=sum(shape.numel() * dtype.itemsize for shape, dtype in parts),
            ): positions
            for (model, parts), positions in found.items()
        }
        for layout, positions in layouts.items():
            self._publish_recipe(layout, (keys[at] for at in positions))
        return layouts

    def _publish_recipe(self, layout: Layout, keys: Iterable[Any]) -> None:
        """Tell the agent how LMCache derives cache keys from tokens, so that routers can compute the keys.

        Does nothing unless ``keys`` contains an LMCache key whose ``kv_rank`` refers to worker rank 0 and whose
        ``object_group_id`` is 0.
        """
        for key in keys:
            world = key.kv_rank >> 24
            if world and not key.object_group_id and key.kv_rank == ObjectKey.ComputeKVRank(world, 0, world, 0):
                self._store.describe(layout, server_recipe(self._server, key.model_name, world, layout.block_tokens))
                return
