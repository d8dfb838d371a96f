"""LMCache's own plugin loaders, keys and memory objects, in an engine's process and in its server."""

import asyncio
import json
import select
import threading
from types import SimpleNamespace
from unittest.mock import patch

import torch
from lmcache.inprocess.v1.config import LMCacheEngineConfig
from lmcache.inprocess.v1.metadata import LMCacheMetadata
from lmcache.inprocess.v1.storage_backend.local_cpu_backend import LocalCPUBackend
from lmcache.inprocess.v1.storage_backend.remote_backend import RemoteBackend
from lmcache.inprocess.v1.token_database import ChunkedTokenDatabase
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey, ipc_key_to_object_keys
from lmcache.v1.distributed.config import parse_args
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
from lmcache.v1.memory_allocators.tensor_memory_allocator import TensorMemoryAllocator
from lmcache.v1.multiprocess.engine_context import MPCacheServerContext
from lmcache.v1.platform import consume_fd

from p2pkv.connectors.lmcache import l2
from p2pkv.testing import BLOCK_TOKENS
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.common import hashes, options
from tests.conformance.replicas.tensors import bytes_of, fill

SHAPE = torch.Size([2, 2, BLOCK_TOKENS, 64])
PLUGIN = {
    "remote_storage_plugin.p2pkv.module_path": "p2pkv.connectors.lmcache.remote",
    "remote_storage_plugin.p2pkv.class_name": "P2PKVAdapter",
}
ADAPTER = {"type": "plugin", "module_path": "p2pkv.connectors.lmcache.l2", "class_name": "P2PKVL2Adapter"}


class _Replica:
    def __init__(self, setup, **settings):
        self.dtype, self.model = getattr(torch, setup.dtype), setup.model
        self.memory = TensorMemoryAllocator(torch.zeros(1 << 20, dtype=torch.uint8))
        self.attach(options(setup), **settings)

    def prefill(self, prompt):
        self.memory.buffer.zero_()
        hits = self.load(keys := self.keys(prompt))
        loaded = [bytes_of(chunk.tensor) for chunk in hits]
        if new := self.chunks(len(keys) - len(hits)):
            for chunk, block in zip(new, prompt.blocks[len(hits) :], strict=True):
                fill(block, chunk.tensor)
            self.store(keys[len(hits) :], new)
        for chunk in hits + new:
            chunk.ref_count_down()
        wait_until(lambda: not self.memory.total_allocated_size, "LMCache's memory is not given back")
        return loaded

    def chunks(self, count):
        return [self.memory.allocate(SHAPE, self.dtype) for _ in range(count)]


class Remote(_Replica):
    def attach(self, ours, world=1, rank=0, name=None, tags=None, **settings):
        config = LMCacheEngineConfig.from_defaults(
            chunk_size=BLOCK_TOKENS, remote_storage_plugins=["p2pkv"], extra_config=PLUGIN | {"p2pkv": ours}, **settings
        )
        shape = (2, 2, BLOCK_TOKENS, 2, 32)
        about = LMCacheMetadata(
            name or self.model, world, world, rank, rank, self.dtype, shape, chunk_size=BLOCK_TOKENS
        )
        self.tokens, self.tags = ChunkedTokenDatabase(config, about), tags  # LMCache creates it before its backends
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        host = LocalCPUBackend(config, about, "cpu", memory_allocator=self.memory)
        self.backend = RemoteBackend(config, about, self.loop, host, "cpu", plugin_name="p2pkv")

    def keys(self, prompt):
        return [key for _, _, key in self.tokens.process_tokens(prompt.tokens[:-1], request_configs=self.tags)]

    def load(self, keys):
        known = keys[: self.backend.batched_contains(keys)]
        return [chunk for chunk in self.backend.batched_get_blocking(known) if chunk is not None] if known else []

    def store(self, keys, chunks):
        self.backend.batched_submit_put_task(keys, chunks)

    def close(self):
        self.backend.close()
        self.loop.call_soon_threadsafe(self.loop.stop)


class Server(_Replica):
    def attach(self, ours):
        self.adapter = create_l2_adapter(PluginL2AdapterConfig.from_dict(ADAPTER | {"adapter_params": ours}))
        self.close = self.adapter.close

    def keys(self, prompt):
        return [ObjectKey(each, self.model, 0) for each in hashes(prompt)]

    def load(self, keys):
        task = self.adapter.submit_lookup_and_lock_task(keys, {0: MemoryLayoutDesc([SHAPE], [self.dtype])})
        _wait(self.adapter.get_lookup_and_lock_event_fd())
        keys = keys[: self.adapter.query_lookup_and_lock_result(task).count_leading_ones()]
        task = self.adapter.submit_load_task(keys, chunks := self.chunks(len(keys)))
        _wait(self.adapter.get_load_event_fd())
        hits = self.adapter.query_load_result(task).count_leading_ones()
        self.adapter.submit_unlock(keys)
        for chunk in chunks[hits:]:
            chunk.ref_count_down()
        return chunks[:hits]

    def store(self, keys, chunks):
        task = self.adapter.submit_store_task(keys, chunks)
        _wait(self.adapter.get_store_event_fd())
        assert list(self.adapter.pop_completed_store_tasks()) == [task]


class WholeServer(Server):
    """The adapter as the server's own context creates it, with that server's hasher and keys."""

    def attach(self, ours, algorithm="blake3", world=1, rank=0, salt=""):
        flags = ["--l1-size-gb=0.01", "--no-l1-use-lazy", "--eviction-policy=LRU"]
        config = parse_args([*flags, "--l2-adapter", json.dumps(ADAPTER | {"adapter_params": ours})])
        created = []
        with patch.object(l2, "P2PKVL2Adapter", _recording(l2.P2PKVL2Adapter, created)):
            self.context = MPCacheServerContext(config, chunk_size=BLOCK_TOKENS, hash_algorithm=algorithm)
        # The server polls its own adapter's descriptors, so the test drives a second one with the same context.
        super().attach(ours)
        self.adapter._server, closes = created[0]._server, (self.adapter.close, self.context.close)
        self.close = lambda: [close() for close in closes]
        self.request = SimpleNamespace(
            model_name=self.model, world_size=world, worker_id=rank, cache_salt=salt, request_configs=None
        )

    def keys(self, prompt):
        return ipc_key_to_object_keys(self.request, self.context.token_hasher.compute_chunk_hashes(prompt.tokens), [0])[
            0
        ]


def _recording(kind, created):
    class Recording(kind):
        def __init__(self, *arguments, **named):
            super().__init__(*arguments, **named)
            created.append(self)

    return Recording


def _wait(fd):
    (poll := select.poll()).register(fd, select.POLLIN)
    assert poll.poll(60_000)
    consume_fd(fd)
