"""Lists the blocks that a paced engine holds, in the GPU's pages and in the host memory of vLLM's own offloading.

A thread of the engine core answers each connection to a Unix socket with one :class:`Listing`. It sleeps otherwise, and
never changes the scheduler's tables. Each table is copied in a single call of native code, during which the GIL keeps
the scheduler's thread out.
"""

from __future__ import annotations

import os
import socket
import socketserver
import threading
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

import msgspec

from p2pkv.launch.child import REPLY_S, ProcessFailed

SOCKET_NAME: Final = "blocks.sock"
GROUP_BYTES: Final = 4


class Pool(msgspec.Struct, frozen=True):
    """The contents of some slots that hold one block each.

    Attributes:
        keys: the key of each slot that has one. See :func:`split_key`.
        unhashed: the slots that are in use, but have no key.
    """

    slots: int
    keys: list[bytes]
    unhashed: int = 0


class Listing(msgspec.Struct, frozen=True):
    """An engine's answer. ``host`` is ``None`` unless vLLM itself manages the host memory."""

    gpu: Pool
    host: Pool | None


def split_key(key: bytes) -> tuple[bytes, int]:
    """Return the hash and the KV cache group of the block that vLLM caches under ``key``."""
    return key[:-GROUP_BYTES], int.from_bytes(key[-GROUP_BYTES:], "big")


def read(directory: Path) -> Listing:
    """Return the listing of the engine whose ``VLLM_RPC_BASE_PATH`` is ``directory``.

    Raises:
        ProcessFailed: the engine does not answer.
    """
    path = directory / SOCKET_NAME
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(REPLY_S)
            connection.connect(str(path))
            with connection.makefile("rb") as stream:
                return msgspec.msgpack.decode(stream.read(), type=Listing)
    except (OSError, msgspec.DecodeError) as error:
        hint = "The engine's log has the cause."
        raise ProcessFailed("cannot list an engine's blocks", socket=path, reason=error, hint=hint) from error


def install() -> None:
    """Make every engine core that is forked from this process serve its listing."""
    from vllm.v1.engine.core import EngineCoreProc

    run = EngineCoreProc.run_busy_loop

    def run_busy_loop(core: Any) -> None:
        serve(core.scheduler, Path(os.environ["VLLM_RPC_BASE_PATH"]))
        run(core)

    EngineCoreProc.run_busy_loop = run_busy_loop


def serve(scheduler: Any, directory: Path) -> None:
    """Start the thread that serves the listing of vLLM's ``scheduler``."""

    class Handler(socketserver.StreamRequestHandler):
        timeout = REPLY_S

        def handle(self) -> None:
            gpu = _list_block_pool(scheduler.kv_cache_manager.block_pool)
            host = _list_host_memory(scheduler.connector)
            self.wfile.write(msgspec.msgpack.encode(Listing(gpu, host)))

    path = directory / SOCKET_NAME
    path.unlink(missing_ok=True)  # a restarted engine finds the socket of its predecessor
    server = socketserver.UnixStreamServer(str(path), Handler)
    threading.Thread(target=server.serve_forever, args=[None], name="census", daemon=True).start()


def _list_host_memory(connector: Any) -> Pool | None:
    name = type(connector).__name__
    if name == "SimpleCPUOffloadConnector":
        return _list_block_pool(connector.scheduler_manager.cpu_block_pool)
    if name == "OffloadingConnector":
        return _list_chunks(connector.connector_scheduler.manager)
    return None


def _list_block_pool(pool: Any) -> Pool:
    states = list(map(attrgetter("block_hash", "ref_cnt", "is_null"), pool.blocks))
    slots = [(key, references) for key, references, is_null in states if not is_null]
    keys = [key for key, _ in slots if key is not None]
    unhashed = sum(key is None and references > 0 for key, references in slots)
    return Pool(len(slots), keys, unhashed)


def _list_chunks(manager: Any) -> Pool:
    """List the host memory of the ``OffloadingConnector``, whose chunks have one block by default."""
    primary = getattr(manager, "primary_tier", manager)
    policy = primary._policy
    is_lru = hasattr(policy, "chunks")
    chunks = policy.chunks.copy() if is_lru else {**policy.t1, **policy.t2}
    return Pool(primary._num_chunks, list(chunks))
