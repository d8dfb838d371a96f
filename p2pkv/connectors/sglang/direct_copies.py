"""Copies pages between SGLang's pools and the agent's shared memory.

Loads read the arena. Offloads write the buffers from which the agent stores blocks. The arena is mapped for writing
only where the GPU cannot register read-only memory.
"""

from __future__ import annotations

import functools
import threading
import time
import weakref
from collections.abc import Callable
from typing import Final, Protocol

import torch

from p2pkv import _native
from p2pkv.client.connection import Connection
from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.gpu.cuda_runtime import CAN_REGISTER_READ_ONLY, READ_ONLY, HostRegistration, has_attribute
from p2pkv.connectors.gpu.device import HostDevice, PageCopy
from p2pkv.connectors.gpu.registered_arena import ArenaRegistrar, RegisteredArena
from p2pkv.connectors.link.notice import SlowCopiesNotice
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S
from p2pkv.connectors.link.store import log
from p2pkv.connectors.pages.writable_arena import open_writable_arena
from p2pkv.connectors.sglang.copy_thread import CopyThread
from p2pkv.connectors.sglang.pools import RankPools
from p2pkv.errors import InvalidArgument, P2PKVError

HANDSHAKE_TIMEOUT_S: Final = 2.0
"""Timeout of the handshake that opens the arena for registration. It is tried again later."""


class DirectCopies(Protocol):
    """Synchronous copies of pages. One thread loads, and another saves."""

    def loader(self, connection: Connection) -> Callable[[PageCopy], None]:
        """Return a function that copies from ``connection.arena``. It works even if the agent has exited."""

    def save(self, copy: PageCopy, blocks: list[memoryview]) -> None:
        """Copy into ``blocks``, which are one batch of :meth:`Store.put_batches`."""

    def close(self) -> None:
        """Give back all registered memory. No copy may be running."""


def direct_copies(device: torch.device, cell: RankPools) -> DirectCopies | None:
    """Return the direct copies for a device, or None if PyTorch must copy its pages."""
    if device.type == "cpu":
        return HostCopies()
    if device.type != "cuda" or torch.version.hip:  # without the kernel, each page and layer would take a transfer
        return None
    try:
        return CudaCopies(device, cell)
    except (OSError, RuntimeError) as error:
        log.warning("p2pkv: GPU %s cannot copy KV pages directly, so loads are slower: %s", device.index, error)
        return None


class HostCopies:
    """The direct copies of an engine that runs on a CPU."""

    def loader(self, connection: Connection) -> Callable[[PageCopy], None]:
        """Return a function that copies within host memory."""
        return HostDevice().copy

    def save(self, copy: PageCopy, blocks: list[memoryview]) -> None:
        """Copy within host memory."""
        HostDevice().copy(copy)

    def close(self) -> None:
        """Do nothing, because no memory is registered."""


class CudaCopies:
    """The direct copies of a GPU. A background thread registers each new arena, so no load waits for the agent.

    Raises:
        OSError, RuntimeError: the GPU cannot copy pages correctly.
    """

    def __init__(self, device: torch.device, cell: RankPools) -> None:
        self._cell = cell
        self._loads = Cuda(device.index)
        self._loads.budget.hint = "Lower --mem-fraction-static or store.capacity."
        # The few buffers of offloads have their own budget, because a large arena uses up the other.
        self._saves = Cuda(device.index)
        with CopyThread("p2pkv-warm-up", device) as thread:
            thread.submit(self._loads.start).result()  # now, because SGLang aborts a request if a load fails
        self._buffers: dict[int, HostRegistration] = {}  # by block size
        # The registrar's own lock is held during a handshake, so loads look here.
        self._arenas: weakref.WeakValueDictionary[tuple[int, int], RegisteredArena[HostRegistration]]
        self._arenas = weakref.WeakValueDictionary()
        notice = SlowCopiesNotice(cell.socket, cell.name)
        self._is_read_only = has_attribute(device.index, CAN_REGISTER_READ_ONLY)
        self._registrar = ArenaRegistrar(self._pin_arena, notice, writable=not self._is_read_only)
        self._closed = threading.Event()
        threading.Thread(target=self._follow_agent, name="p2pkv-follow", daemon=True).start()

    def loader(self, connection: Connection) -> Callable[[PageCopy], None]:
        """Return a function that copies from ``connection.arena``, and keeps that arena registered.

        The caller's pins keep up the connection's fence, which the registered mapping lacks.
        """
        arena = self._arenas.get(connection.arena_id)
        if arena is None:
            return self._loads.copy
        return functools.partial(self._load, arena, _native.address_of(connection.arena))

    def save(self, copy: PageCopy, blocks: list[memoryview]) -> None:
        """Copy into ``blocks``, and register their buffer first if it is new."""
        previous = self._buffers.get(len(blocks[0]))
        self._buffers[len(blocks[0])] = self._registration_of(memoryview(blocks[0].obj))
        # The client replaces its buffer after a failed request.
        if previous is not None and previous not in self._buffers.values():
            previous.release()
        self._saves.copy(copy)

    def close(self) -> None:
        """Start to unregister the arena and the buffers."""
        self._closed.set()
        self._registrar.close()
        while self._buffers:
            self._buffers.popitem()[1].release()

    def _load(self, arena: RegisteredArena[HostRegistration], connection_address: int, copy: PageCopy) -> None:
        self._loads.copy(copy._replace(blocks=copy.blocks + (arena.mapping.address - connection_address)))

    def _registration_of(self, buffer: memoryview) -> HostRegistration:
        address = _native.address_of(buffer)
        for registration in self._buffers.values():  # blocks of similar sizes share a buffer
            if registration.address == address:
                return registration
        registration = self._saves.pin(address, len(buffer), owner=buffer)
        registration.require(address, len(buffer))  # if this fails, the driver stages the copies
        return registration

    def _pin_arena(self, mapping: _native.Mapping) -> HostRegistration:
        flags = READ_ONLY if self._is_read_only else 0
        return self._loads.pin(mapping.address, len(mapping), owner=mapping, flags=flags)

    def _follow_agent(self) -> None:
        is_reported = False
        while not self._closed.is_set():
            try:
                self._register_arena()
            except InvalidArgument as error:  # an agent that separates tenants grants no writable arena
                log.warning("p2pkv: loads are slower, because this GPU can register only a writable arena: %s", error)
                return
            except (P2PKVError, OSError) as error:
                if not (is_reported or self._closed.is_set()):
                    log.warning("p2pkv: loads are slower until the arena can be registered for DMA: %s", error)
                is_reported = True
                self._closed.wait(HANDSHAKE_TIMEOUT_S)
            else:
                is_reported = False
                self._closed.wait(POLL_INTERVAL_S)

    def _register_arena(self) -> None:
        connection = self._cell.store.client.live
        if connection is None or connection.broken is not None or not self._cell.loads:
            return
        if self._is_read_only:
            open_arena = functools.partial(connection.open_arena, time.monotonic() + HANDSHAKE_TIMEOUT_S)
        else:
            open_arena = functools.partial(open_writable_arena, self._cell.socket, self._cell.name)
        self._arenas[connection.arena_id] = self._registrar.get(connection, open_arena)
