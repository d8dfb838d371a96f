"""An L2 connector of AIBrix's KVCache offloading (``docs/aibrix.md``). Importing this makes ``P2PKV`` a backend.

AIBrix 0.8 takes the *number* of hits in a batch for the length of a prefix, and goes on with the next batch after a
miss. So there is one batch, and everything behind a miss is a miss.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import torch
from aibrix_kvcache.l2.connectors.connector import Connector, ConnectorFeature, ConnectorZeroCopyMemoryRegion
from aibrix_kvcache.l2.l2_cache import L2Cache
from aibrix_kvcache.l2.placement import Placement
from aibrix_kvcache.memory import MemoryRegion
from aibrix_kvcache.status import Status as Answer
from aibrix_kvcache.status import StatusCodes

from p2pkv import _native
from p2pkv.client import Hold
from p2pkv.connectors.cuda_runtime import READ_ONLY, HostRegistration
from p2pkv.connectors.identity import digest, of_host_engine
from p2pkv.connectors.options import StoreOptions, from_environment
from p2pkv.connectors.store import Pieces, Store, gather, key_of, leading, scatter
from p2pkv.errors import ConfigError, InvalidArgument, LayoutMismatch
from p2pkv.types import Layout, Status

NAME: Final = "P2PKV"
VARIABLES: Final = "AIBRIX_KV_CACHE_OL_P2PKV_"
ALLOCATED_BYTES_MAX: Final = 4 << 30
"""Handed out by ``allocate``, and neither sealed nor dropped."""
ONE_BATCH: Final = 1 << 30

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
"""A ``MemoryRegion``, or several that make one block."""


class Options(StoreOptions, frozen=True, kw_only=True):
    """``zero_copy``: the engine reads blocks where they lie in the arena."""

    zero_copy: bool = False


@dataclass(eq=False)
class _Block(ConnectorZeroCopyMemoryRegion):  # type: ignore[misc]
    """``memory``: a tensor that is being filled, or a hold in the arena."""

    key: bytes
    memory: Any
    addr: int = 0
    length: int = 0
    arena: _PinnedArena | None = None


class _PinnedArena:
    """An agent's arena, registered with the GPU for as long as the connector or an acquired block refers to this."""

    def __init__(self, device: int, mapping: Any) -> None:
        self.mapping = mapping
        self.registration = HostRegistration(device, mapping.address, len(mapping), owner=mapping, flags=READ_ONLY)
        weakref.finalize(self, self.registration.release).atexit = False


def _answer(status: Status) -> Answer:
    return Answer(CODES.get(status, StatusCodes.ERROR))


def _each(regions: Regions) -> Sequence[MemoryRegion]:
    return regions if isinstance(regions, Sequence) else [regions]


class P2PKVConnector(Connector):  # type: ignore[misc]
    """Its coroutines run on AIBrix's loop, and wait in its executor."""

    name = NAME

    def __init__(self, layout: Layout, executor: Executor, options: Options, *, zero_copy: bool) -> None:
        self._layout = layout
        self._executor = executor
        self._store = Store(options, "aibrix")
        self._zero_copy = zero_copy
        self._allocated: weakref.WeakSet[_Block] = weakref.WeakSet()
        self._forgotten: list[Hold] = []  # at its timeout, AIBrix drops what it has acquired without a release
        # AIBrix's loop and executor threads have not selected the engine's GPU.
        self._device = torch.cuda.current_device() if zero_copy and torch.cuda.is_available() else None
        self._arena: _PinnedArena | None = None
        self._arena_lock = threading.Lock()
        self._closed = False

    @classmethod
    def from_envs(cls, conn_id: str, executor: Executor, **kwargs: Any) -> P2PKVConnector:
        """``block_spec``: the cache's. Keys say neither its type nor its model."""
        options = from_environment(Options, VARIABLES)
        return cls(_layout(options, conn_id, kwargs["block_spec"]), executor, options, zero_copy=options.zero_copy)

    @property
    def feature(self) -> ConnectorFeature:
        """No memory has to be registered."""
        return ConnectorFeature(mput_mget=True, prefetch=True, zero_copy=self._zero_copy)

    def open(self) -> Answer:
        """Also without an agent: it is found later."""
        try:
            self._store.open(self._layout)
        except (LayoutMismatch, InvalidArgument) as error:
            return Answer(StatusCodes.DENIED, error)
        return Answer.ok()

    def close(self) -> Answer:
        """What is asked from now on is cancelled."""
        self._closed, self._arena = True, None
        self._store.close()
        return Answer.ok()

    def register_slabs(self, slabs: list[torch.Tensor]) -> Answer:
        """Any host memory will do."""
        return Answer.ok() if all(slab.is_cpu for slab in slabs) else Answer(StatusCodes.INVALID, "not host memory")

    def get_batches(self, keys: Sequence[Any], mrs: Sequence[Regions], batch_size: int) -> list[list[Any]]:
        """One, so that the agent plans the whole chain."""
        return [list(zip(keys, mrs, strict=False))] if keys else []

    async def prefetch(self, keys: Sequence[bytes] | bytes | str) -> None:
        """AIBrix declares a list, and passes one key."""
        several: Sequence[bytes | str] = [keys] if isinstance(keys, bytes | str) else keys
        await self._run(self._store.prefetch, [key_of(key) for key in several])

    async def exists(self, key: bytes) -> Answer:
        """Anywhere in the cell."""
        (there,) = await self._run(self._store.present, [key_of(key)])
        return _answer(Status.OK if there else Status.MISS)

    async def get(self, key: bytes, mr: Regions) -> Answer:
        """:meth:`mget` of one."""
        return (await self.mget([key], [mr]))[0]

    async def put(self, key: bytes, mr: Regions) -> Answer:
        """A key keeps its first value."""
        answers = await self.mput([key], [mr])
        return answers[0] if isinstance(answers, list) else answers

    async def mget(self, keys: Sequence[bytes], mrs: Sequence[Regions]) -> list[Answer]:
        """AIBrix frees the regions at its own timeout. They are kept until nothing is written to them any more."""
        if isinstance(pieces := self._pieces(mrs), Answer):
            return [pieces] * len(keys)
        kept, wanted = [region for each in mrs for region in _each(each)], True
        for region in kept:
            region.ref_up()

        def read(at: int, block: memoryview) -> None:
            if wanted:
                scatter(block, pieces[at])

        getting = self._executor.submit(self._store.get, self._layout, [key_of(key) for key in keys], read)
        getting.add_done_callback(lambda _: [region.ref_down() for region in kept])
        try:
            statuses = await asyncio.wrap_future(getting)
        finally:
            wanted = False
        known = statuses[: leading(status is Status.OK for status in statuses) + 1]
        return [_answer(status) for status in known + [Status.MISS] * (len(keys) - len(known))]

    async def mput(self, keys: Sequence[bytes], mrs: Sequence[Regions]) -> list[Answer] | Answer:
        """One answer for all if any has failed: AIBrix 0.8 raises at a failure in a list."""
        if isinstance(pieces := self._pieces(mrs), Answer):
            return pieces
        statuses = await self._put(keys, pieces)
        return next((_answer(each) for each in statuses if each is not Status.OK), [Answer.ok()] * len(keys))

    async def delete(self, key: bytes) -> Answer:
        """At every node."""
        (status,) = await self._run(self._store.delete, [key_of(key)])
        return _answer(Status.OK if status is Status.MISS else status)

    async def allocate(self, key: bytes, length: int) -> Answer:
        """Memory of the engine's: no engine of this kind writes into the arena itself."""
        if length != self._layout.block_bytes:
            return Answer(StatusCodes.INVALID, f"a block has {self._layout.block_bytes} bytes")
        if (len(self._allocated) + 1) * length > ALLOCATED_BYTES_MAX:
            return _answer(Status.NO_SPACE)
        memory = torch.empty(length, dtype=torch.uint8, pin_memory=torch.cuda.is_available())
        self._allocated.add(block := _Block(key, memory, memory.data_ptr(), length))
        return Answer.ok(block)

    async def seal(self, mr: _Block) -> None:
        """Store what was allocated."""
        await self._put([mr.key], [[(mr.addr, mr.length)]])
        await self.drop(mr)

    async def drop(self, mr: _Block) -> None:
        """Give it up."""
        self._allocated.discard(mr)

    async def acquire(self, key: bytes) -> Answer:
        """The block in the arena, read-only, until :meth:`release`."""
        while self._forgotten:
            self._forgotten.pop().release()
        holding = self._executor.submit(self._store.hold, self._layout, [key_of(key)])
        try:
            held: Hold = await asyncio.wrap_future(holding)
        except asyncio.CancelledError:
            holding.add_done_callback(lambda _: None if holding.cancelled() else holding.result().release())
            raise
        if (view := held.blocks[0]) is None:
            return _answer(held.statuses[0])
        block = _Block(key, held, _native.address_of(view), len(view))
        weakref.finalize(block, self._forgotten.append, held)
        if self._device is not None:
            block.arena = await asyncio.wrap_future(self._executor.submit(self._pin, self._device, view))
            if block.arena is None:
                held.release()
                return Answer(StatusCodes.ERROR, "the GPU cannot read the arena")
        return Answer.ok(block)

    async def release(self, mr: _Block) -> None:
        """The block may be evicted again."""
        mr.memory.release()
        mr.arena = None

    def _pin(self, device: int, block: memoryview) -> _PinnedArena | None:
        """Make a block readable for AIBrix's kernels, which access host memory directly. Return None on failure."""
        with self._arena_lock:
            if (arena := self._arena) is None or arena.mapping is not block.obj:
                arena = self._arena = _PinnedArena(device, block.obj)
        return arena if arena.registration.require(_native.address_of(block), len(block)) else None

    def _pieces(self, mrs: Sequence[Regions]) -> list[Pieces] | Answer:
        regions = [region for each in mrs for region in _each(each)]
        if self._closed or not all(region.ref_count for region in regions):
            return Answer(StatusCodes.CANCELLED)
        sizes = {sum(region.length for region in _each(each)) for each in mrs}
        if sizes - {self._layout.block_bytes} or not all(region.slab.is_cpu for region in regions):
            return Answer(StatusCodes.INVALID, f"a block is {self._layout.block_bytes} bytes of host memory")
        return [[(region.data_ptr(), region.length) for region in _each(each)] for each in mrs]

    async def _put(self, keys: Sequence[bytes], pieces: Sequence[Pieces]) -> list[Status]:
        return await self._run(self._store.put, [key_of(key) for key in keys], lambda at, to: gather(pieces[at], to))

    async def _run(self, call: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, call, self._layout, *arguments)


def _layout(options: Options, conn_id: str, spec: Any) -> Layout:
    if not MemoryRegion.use_compact_layout():
        raise ConfigError(
            "with AIBRIX_KV_CACHE_OL_TOKEN_VALIDATION_ENABLED every block has another size",
            hint="Set AIBRIX_KV_CACHE_OL_L2_CACHE_KEY_BUILDER=RAW instead: keys are then 256-bit hashes of all tokens.",
        )
    return Layout(
        engine=f"aibrix/{conn_id}",
        kv_dtype=str(spec.block_dtype).removeprefix("torch."),
        block_tokens=spec.block_ntokens,
        block_bytes=spec.block_nbytes,
        order=f"{spec.block_layout.name}/{digest(spec.tensor_spec)}",
        **of_host_engine(options, "AIBrix"),
    )


def _install() -> None:
    """AIBrix has no registry of backends, and tells a connector nothing of its blocks."""
    create, construct = Connector.create, L2Cache.__init__
    making: ContextVar[Any] = ContextVar("block_spec")

    def conn_id(config: Any) -> str:
        return f"{config.namespace}_{config.partition_id}_{config.key_builder_signature}"

    def created(config: Any, **member: Any) -> Any:
        if config.backend_name != NAME:
            return create(config, **member)
        if hasattr(config, "p2pkv_layout"):
            # A member of a placement. Each is the local agent, and AIBrix passes no zero-copy calls on to them.
            return P2PKVConnector(config.p2pkv_layout, config.executor, config.p2pkv_options, zero_copy=False)
        if (spec := making.get(None)) is None:
            raise ConfigError(
                "AIBrix's ConnectorConfig does not say the type and size of the blocks",
                hint="Let an L2Cache or a cache manager make the connector or the placement.",
            )
        return P2PKVConnector.from_envs(conn_id(config), config.executor, block_spec=spec)

    def constructed(cache: Any, *arguments: Any, **named: Any) -> None:
        before = making.set(inspect.signature(construct).bind(cache, *arguments, **named).arguments["block_spec"])
        try:
            construct(cache, *arguments, **named)
        finally:
            making.reset(before)
        if isinstance(backend := cache._backend, P2PKVConnector) and backend.feature.zero_copy:
            cache.op_batch = ONE_BATCH
        elif isinstance(backend, Placement) and (config := backend.conn_config).backend_name == NAME:
            config.p2pkv_options = from_environment(Options, VARIABLES)
            config.p2pkv_layout = _layout(config.p2pkv_options, conn_id(config), cache.block_spec)

    Connector.create, L2Cache.__init__ = staticmethod(created), constructed


_install()
