"""An L2 connector for AIBrix's KVCache offloading (``docs/other-engines.md``). Importing this module registers
the backend ``P2PKV``.

AIBrix 0.8 assumes that the hits in a batch form a contiguous prefix, and it continues with the next batch even after a
miss. A hit that follows a miss would therefore be counted as part of the prefix. To prevent this, the connector puts
all keys in a single batch and reports every block after the first miss as a miss.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections import OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Final, TypeVar

import torch
from aibrix_kvcache.l2.connectors.connector import Connector, ConnectorFeature, ConnectorZeroCopyMemoryRegion
from aibrix_kvcache.l2.l2_cache import L2Cache
from aibrix_kvcache.l2.placement import Placement
from aibrix_kvcache.memory import MemoryRegion
from aibrix_kvcache.status import Status as AIBrixStatus
from aibrix_kvcache.status import StatusCodes

from p2pkv import _native
from p2pkv.client import Hold
from p2pkv.connectors.aibrix.checks import install_worker_checks
from p2pkv.connectors.gpu.cuda_runtime import READ_ONLY, HostRegistration, enter_device
from p2pkv.connectors.gpu.registered_arena import ArenaRegistrar, RegisteredArena
from p2pkv.connectors.gpu.registration_budget import RegistrationBudget
from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.identity.model_identity import ModelIdentity
from p2pkv.connectors.libraries.identity import identity_from_engine
from p2pkv.connectors.link.notice import SlowCopiesNotice
from p2pkv.connectors.link.options import StoreOptions, from_environment
from p2pkv.connectors.link.store import Completion, Segments, Store, count_leading, gather, key_of, scatter
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.errors import AgentUnavailable, ConfigError, InvalidArgument
from p2pkv.types import Layout, Status

NAME: Final = "P2PKV"
VARIABLES: Final = "AIBRIX_KV_CACHE_OL_P2PKV_"
ALLOCATED_BYTES_MAX: Final = 4 << 30
"""Maximum total size of the zero-copy buffers, for writes and for copied reads, that AIBrix has not given back."""
ONE_BATCH: Final = 1 << 30
PREDECESSORS_MAX: Final = 1 << 15
"""Number of blocks whose predecessor is remembered until AIBrix stores them."""

CODES: Final = {
    Status.OK: StatusCodes.OK,
    Status.MISS: StatusCodes.NOT_FOUND,
    Status.TIMEOUT: StatusCodes.TIMEOUT,
    Status.NO_SPACE: StatusCodes.OUT_OF_MEMORY,
    Status.BUSY: StatusCodes.DENIED,
    Status.INVALID: StatusCodes.DENIED,
}

T = TypeVar("T")
Regions = Any
"""The host memory of one block: an AIBrix ``MemoryRegion``, or a sequence of them."""


class Options(StoreOptions, frozen=True, kw_only=True):
    """Options of the AIBrix connector. If ``zero_copy`` is true, the engine reads KV blocks directly from the agent's
    shared-memory arena instead of copying them to its own host memory first.
    """

    zero_copy: bool = False


@dataclass(eq=False)
class _Block(ConnectorZeroCopyMemoryRegion):  # type: ignore[misc]
    """A KV block handed to AIBrix in zero-copy mode.

    For a write, ``memory`` is the tensor that AIBrix fills. For a read, it is the handle that pins the block in the
    arena. If that part of the arena is not registered with the GPU, AIBrix reads ``copy`` instead.
    """

    key: bytes
    memory: Any
    addr: int = 0
    length: int = 0
    arena: RegisteredArena[HostRegistration] | None = None
    copy: torch.Tensor | None = None


def _to_aibrix_status(status: Status) -> AIBrixStatus:
    return AIBrixStatus(CODES.get(status, StatusCodes.ERROR))


def _as_regions(regions: Regions) -> Sequence[MemoryRegion]:
    return regions if isinstance(regions, Sequence) else [regions]


class P2PKVConnector(Connector):  # type: ignore[misc]
    """The AIBrix L2 cache backend that stores KV blocks in p2pkv. Coroutines run on AIBrix's event loop, and blocking
    calls run in AIBrix's executor.
    """

    name = NAME

    def __init__(
        self,
        layout: Layout,
        executor: Executor,
        options: Options,
        *,
        zero_copy: bool,
        completion: Future[Completion] | None = None,
    ) -> None:
        self._layout = layout
        self._executor = executor
        self._store = Store(options, "aibrix", completion=completion)
        self._zero_copy = zero_copy
        self._allocated: weakref.WeakSet[_Block] = weakref.WeakSet()
        self._unreleased: list[Hold] = []  # after a timeout, AIBrix drops acquired blocks without releasing them
        # AIBrix's loop and executor threads have not selected the engine's GPU.
        self._device = torch.cuda.current_device() if zero_copy and torch.cuda.is_available() else None
        self._budget = RegistrationBudget(self._device or 0)
        self._registrar = ArenaRegistrar(self._register, SlowCopiesNotice(options.socket, "aibrix"), writable=False)
        self._closed = False
        self._predecessors: OrderedDict[bytes, bytes] = OrderedDict()

    @classmethod
    def from_envs(cls, conn_id: str, executor: Executor, **kwargs: Any) -> P2PKVConnector:
        """Create a connector from environment variables. Requires ``block_spec``, which describes the KV blocks."""
        options = from_environment(Options, VARIABLES)
        identity = identity_from_engine(options, "AIBrix")
        layout = _layout(identity, conn_id, kwargs["block_spec"])
        return cls(layout, executor, options, zero_copy=options.zero_copy, completion=identity.completion)

    @property
    def feature(self) -> ConnectorFeature:
        """Return the AIBrix connector features that this backend supports. Memory registration is not required."""
        return ConnectorFeature(mput_mget=True, prefetch=True, zero_copy=self._zero_copy)

    def open(self) -> AIBrixStatus:
        """Open this model's cache namespace on the local agent. Succeeds even if no agent is running, in which case the
        connector connects later.
        """
        try:
            self._store.open(self._layout)
        except InvalidArgument as error:
            return AIBrixStatus(StatusCodes.DENIED, error)
        return AIBrixStatus.ok()

    def close(self) -> AIBrixStatus:
        """Disconnect from the agent. Later gets and puts return ``CANCELLED``."""
        self._closed = True
        self._registrar.close()
        self._store.close()
        return AIBrixStatus.ok()

    def register_slabs(self, slabs: list[torch.Tensor]) -> AIBrixStatus:
        """Check that AIBrix's memory slabs are in host memory. This backend does not need to register the slabs."""
        return (
            AIBrixStatus.ok()
            if all(slab.is_cpu for slab in slabs)
            else AIBrixStatus(StatusCodes.INVALID, "not host memory")
        )

    def link_keys(self, build: Callable[[Any, Any], Any], prefix: Any, query: Any) -> list[tuple[Any, bytes]]:
        """Return the (tokens, key) pairs that ``build`` makes for a query, and remember each key's predecessor.

        AIBrix stores a prompt in chunks, and does not tell a connector that they belong together.
        """
        pairs, size = list(build(prefix, query)), self._layout.block_tokens
        start = len(prefix or ()) - size
        last = list(build(prefix[:start] if start else None, prefix[start:])) if start >= 0 else []
        for before, key in pairwise(key_of(key) for _, key in last + pairs):
            self._predecessors[key] = before
        while len(self._predecessors) > PREDECESSORS_MAX:
            self._predecessors.popitem(last=False)
        return pairs

    def get_batches(self, keys: Sequence[Any], mrs: Sequence[Regions], batch_size: int) -> list[list[Any]]:
        """Return all keys as a single batch, so that the agent sees the whole prefix when it decides where to fetch
        each block from.
        """
        return [list(zip(keys, mrs, strict=False))] if keys else []

    async def prefetch(self, keys: Sequence[bytes] | bytes | str) -> None:
        """Start fetching KV blocks in the background. ``keys`` may be a list or a single key, because AIBrix calls this
        method with a single key.
        """
        key_list: Sequence[bytes | str] = [keys] if isinstance(keys, bytes | str) else keys
        await self._run(self._store.prefetch, [key_of(key) for key in key_list])

    async def exists(self, key: bytes) -> AIBrixStatus:
        """Return ``OK`` if any node in the cluster has the block, and ``NOT_FOUND`` otherwise."""
        (found,) = await self._run(partial(self._store.present, before=None), [key_of(key)])
        return _to_aibrix_status(Status.OK if found else Status.MISS)

    async def get(self, key: bytes, mr: Regions) -> AIBrixStatus:
        """Load one block into a memory region."""
        return (await self.mget([key], [mr]))[0]

    async def put(self, key: bytes, mr: Regions) -> AIBrixStatus:
        """Store one block. If the key already exists, its value is left unchanged."""
        results = await self.mput([key], [mr])
        return results[0] if isinstance(results, list) else results

    async def mget(self, keys: Sequence[bytes], mrs: Sequence[Regions]) -> list[AIBrixStatus]:
        """Load KV blocks into AIBrix memory regions. All blocks after the first failure are reported as misses.

        AIBrix frees the regions when a load times out, even if the copy is still running. This method therefore holds a
        reference to each region until the copy has stopped.
        """
        if isinstance(segments := self._segments(mrs), AIBrixStatus):
            return [segments] * len(keys)
        referenced, wanted = [region for each in mrs for region in _as_regions(each)], True
        for region in referenced:
            region.ref_up()

        def read(at: int, block: memoryview) -> None:
            if wanted:
                scatter(block, segments[at])

        get_future = self._executor.submit(self._store.get, self._layout, [key_of(key) for key in keys], read)
        get_future.add_done_callback(lambda _: [region.ref_down() for region in referenced])
        try:
            statuses = await asyncio.wrap_future(get_future)
        finally:
            wanted = False
        known = statuses[: count_leading(status is Status.OK for status in statuses) + 1]
        return [_to_aibrix_status(status) for status in known + [Status.MISS] * (len(keys) - len(known))]

    async def mput(self, keys: Sequence[bytes], mrs: Sequence[Regions]) -> list[AIBrixStatus] | AIBrixStatus:
        """Store KV blocks, and return a list of OK statuses, or a single error status if any block fails.

        Errors are not returned in a list, because AIBrix 0.8 raises an exception if the list contains an error.
        """
        if isinstance(segments := self._segments(mrs), AIBrixStatus):
            return segments
        statuses = await self._put(keys, segments)
        return next(
            (_to_aibrix_status(each) for each in statuses if each is not Status.OK), [AIBrixStatus.ok()] * len(keys)
        )

    async def delete(self, key: bytes) -> AIBrixStatus:
        """Delete a block from every node."""
        (status,) = await self._run(self._store.delete, [key_of(key)])
        return _to_aibrix_status(Status.OK if status is Status.MISS else status)

    async def allocate(self, key: bytes, length: int) -> AIBrixStatus:
        """Allocate a write buffer for one KV block in the engine's own memory. After AIBrix has filled the buffer,
        :meth:`seal` copies its contents into the agent's cache.
        """
        if length != self._layout.block_bytes:
            return AIBrixStatus(StatusCodes.INVALID, f"a block has {self._layout.block_bytes} bytes")
        if (len(self._allocated) + 1) * length > ALLOCATED_BYTES_MAX:
            return _to_aibrix_status(Status.NO_SPACE)
        if self._device is not None:
            enter_device(self._device)  # allocating pinned memory makes CUDA calls on AIBrix's thread
        memory = torch.empty(length, dtype=torch.uint8, pin_memory=torch.cuda.is_available())
        self._allocated.add(block := _Block(key, memory, memory.data_ptr(), length))
        return AIBrixStatus.ok(block)

    async def seal(self, mr: _Block) -> None:
        """Store the contents of an allocated buffer, and free the buffer."""
        await self._put([mr.key], [[(mr.addr, mr.length)]])
        await self.drop(mr)

    async def drop(self, mr: _Block) -> None:
        """Discard an allocated buffer without storing it."""
        self._allocated.discard(mr)

    async def acquire(self, key: bytes) -> AIBrixStatus:
        """Return a read-only view of a block in the arena, which stays valid until :meth:`release`."""
        while self._unreleased:
            self._unreleased.pop().release()
        hold_future = self._executor.submit(self._store.hold, self._layout, [key_of(key)])
        try:
            held: Hold = await asyncio.wrap_future(hold_future)
        except asyncio.CancelledError:
            hold_future.add_done_callback(lambda _: None if hold_future.cancelled() else hold_future.result().release())
            raise
        if (view := held.blocks[0]) is None:
            return _to_aibrix_status(held.statuses[0])
        block = _Block(key, held, _native.address_of(view), len(view))
        weakref.finalize(block, self._unreleased.append, held)
        if self._device is not None and (cause := await asyncio.wrap_future(self._executor.submit(self._pin, block))):
            held.release()
            return AIBrixStatus(StatusCodes.ERROR, f"cannot make a block readable for the GPU: {cause}")
        return AIBrixStatus.ok(block)

    async def release(self, mr: _Block) -> None:
        """Release an acquired block, so that the agent may evict it."""
        mr.memory.release()
        mr.arena = mr.copy = None
        self._allocated.discard(mr)

    def _pin(self, block: _Block) -> str:
        """Point an acquired block at memory that is registered with CUDA, because AIBrix's kernels read it directly.

        Returns the cause of a failure, or an empty string.
        """
        connection = block.memory.connection
        try:
            block.arena = self._registrar.get(connection, partial(connection.open_arena, request_deadline()))
        except (AgentUnavailable, OSError) as error:
            return str(error)
        block.addr += block.arena.mapping.address - _native.address_of(connection.arena)
        return "" if block.arena.registration.require(block.addr, block.length) else self._copy_to_pinned(block)

    def _copy_to_pinned(self, block: _Block) -> str:
        assert self._device is not None
        if (len(self._allocated) + 1) * block.length > ALLOCATED_BYTES_MAX:
            return "the arena is not registered, and all pinned buffers are in use"
        enter_device(self._device)
        try:
            block.copy = torch.empty(block.length, dtype=torch.uint8, pin_memory=True)
        except RuntimeError as error:
            return str(error)
        block.addr = block.copy.data_ptr()
        scatter(block.memory.blocks[0], [(block.addr, block.length)])
        self._allocated.add(block)
        return ""

    def _register(self, arena: _native.Mapping) -> HostRegistration:
        assert self._device is not None
        return HostRegistration(
            self._device, arena.address, len(arena), owner=arena, flags=READ_ONLY, budget=self._budget
        )

    def _segments(self, mrs: Sequence[Regions]) -> list[Segments] | AIBrixStatus:
        regions = [region for each in mrs for region in _as_regions(each)]
        if self._closed or not all(region.ref_count for region in regions):
            return AIBrixStatus(StatusCodes.CANCELLED)
        sizes = {sum(region.length for region in _as_regions(each)) for each in mrs}
        if sizes - {self._layout.block_bytes} or not all(region.slab.is_cpu for region in regions):
            return AIBrixStatus(StatusCodes.INVALID, f"a block is {self._layout.block_bytes} bytes of host memory")
        return [[(region.data_ptr(), region.length) for region in _as_regions(each)] for each in mrs]

    async def _put(self, keys: Sequence[bytes], segments: Sequence[Segments]) -> list[Status]:
        hashes = [key_of(key) for key in keys]
        before = [self._predecessors.pop(key) for key in hashes[:1] if key in self._predecessors]
        return await self._run(self._store.put, hashes, lambda at, to: gather(segments[at], to), before)

    async def _run(self, call: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, call, self._layout, *arguments)


def _layout(identity: ModelIdentity, conn_id: str, spec: Any) -> Layout:
    if not MemoryRegion.use_compact_layout():
        raise ConfigError(
            "p2pkv does not support AIBRIX_KV_CACHE_OL_TOKEN_VALIDATION_ENABLED, which makes blocks vary in size",
            hint="Set AIBRIX_KV_CACHE_OL_L2_CACHE_KEY_BUILDER=RAW instead: keys are then 256-bit hashes of all tokens.",
        )
    return Layout(
        engine=f"aibrix/{conn_id}",
        kv_dtype=str(spec.block_dtype).removeprefix("torch."),
        block_tokens=spec.block_ntokens,
        block_bytes=spec.block_nbytes,
        order=f"{spec.block_layout.name}/{digest(spec.tensor_spec)}",
        **identity.fields,
    )


def _install() -> None:
    """Monkey-patch AIBrix to add the p2pkv backend. Patching is necessary because AIBrix has no backend registry and
    does not tell connectors the shape and dtype of KV blocks.
    """
    create, construct = Connector.create, L2Cache.__init__
    block_spec_var: ContextVar[Any] = ContextVar("block_spec")

    def conn_id(config: Any) -> str:
        return f"{config.namespace}_{config.partition_id}_{config.key_builder_signature}"

    def patched_create(config: Any, **member: Any) -> Any:
        if config.backend_name != NAME:
            return create(config, **member)
        if hasattr(config, "p2pkv_layout"):
            # A member of a placement. Every member is the local agent, and AIBrix forwards no zero-copy calls to it.
            completion = config.p2pkv_identity.completion
            return P2PKVConnector(
                config.p2pkv_layout, config.executor, config.p2pkv_options, zero_copy=False, completion=completion
            )
        if (spec := block_spec_var.get(None)) is None:
            raise ConfigError(
                "cannot create the p2pkv backend: AIBrix's ConnectorConfig lacks the type and size of the blocks",
                hint="Create the connector or the placement through an L2Cache or a cache manager.",
            )
        return P2PKVConnector.from_envs(conn_id(config), config.executor, block_spec=spec)

    def patched_init(cache: Any, *arguments: Any, **kwargs: Any) -> None:
        token = block_spec_var.set(
            inspect.signature(construct).bind(cache, *arguments, **kwargs).arguments["block_spec"]
        )
        try:
            construct(cache, *arguments, **kwargs)
        finally:
            block_spec_var.reset(token)
        if isinstance(backend := cache._backend, P2PKVConnector):
            install_worker_checks()
            cache._cache_block_keys = partial(backend.link_keys, cache._cache_block_keys)
            if backend.feature.zero_copy:
                cache.op_batch = ONE_BATCH
        elif isinstance(backend, Placement) and (config := backend.conn_config).backend_name == NAME:
            install_worker_checks()
            config.p2pkv_options = from_environment(Options, VARIABLES)
            config.p2pkv_identity = identity_from_engine(config.p2pkv_options, "AIBrix")
            config.p2pkv_layout = _layout(config.p2pkv_identity, conn_id(config), cache.block_spec)

    Connector.create, L2Cache.__init__ = staticmethod(patched_create), patched_init


_install()
