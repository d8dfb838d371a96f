"""An engine process that pauses in the middle of each kind of access to the arena.

Its argument is the agent's socket. Each input line is a tuple of a method of :class:`Engine` and its arguments, and is
answered with the result. The garbage collector is off, so that a reference cycle shows as a fence that never ends.
"""

import ast
import contextlib
import gc
import hashlib
import mmap
import os
import random
import sys
import threading
import time
from collections import Counter

import numpy as np

from p2pkv.client import AgentClient, Layout
from p2pkv.connectors.gpu.device import HostDevice, copy_on_host
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import P2PKVError
from p2pkv.wire.pages import PagePart, WorkerPages

BYTES, BATCH, SAVED_PAGES = 65_536, 4, 16
LOADED_PAGES = range(SAVED_PAGES, SAVED_PAGES + BATCH)
LAYOUT = Layout(model="fence", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=BYTES)
PATIENCE_S = 60


def block_of(key):
    return hashlib.sha256(key).digest() * (BYTES // 32)


class Device(HostDevice):
    """Counts registrations, and calls ``midway`` after half of each copy."""

    def __init__(self, memory, midway):
        self.registrations, self._memory, self._midway = 0, memory, midway

    def pin(self, address, length, *, owner=None):
        self.registrations += 1
        return super().pin(address, length, owner=owner)

    def copy(self, copy):
        runs = copy.runs()
        if len(runs):
            copy_on_host(runs[: len(runs) // 2])
            self._midway("load" if 0 <= runs[0, 0] - self._memory.ctypes.data < self._memory.nbytes else "save")
            copy_on_host(runs[len(runs) // 2 :])


class Engine:
    def __init__(self, socket):
        self._counts, self._counting = Counter(), threading.Lock()
        self._pause_in, self._paused, self._resumed = None, threading.Event(), threading.Event()
        self._dwell = lambda kind: None
        self._next_page, pages, half = 0, LOADED_PAGES.stop, BYTES // 2
        self._memory = np.zeros((2, pages, half), np.uint8)
        self._device = Device(self._memory, self._midway)
        parts = [[PagePart(n * half, half, layer.ctypes.data, half) for n, layer in enumerate(self._memory)]]
        own = WorkerPages("worker", 0, pages, "DRAM", 0, parts)
        self._worker = PageWorker(socket, "worker", self._device, own, saved=parts, allocations=[])
        self._pool = SharedPool(socket, "scheduler", [LAYOUT], ["worker"], pages=pages, save=True)
        self._client = AgentClient(socket)
        self._cache = self._client.open(LAYOUT, deadline_ms=PATIENCE_S * 1000)
        fd = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
        os.ftruncate(fd, BATCH * BYTES)
        self._slots = np.frombuffer(mmap.mmap(fd, 0), np.uint8).reshape(BATCH, BYTES)
        self._region = self._cache.map_region(fd, slots=BATCH, deadline_ms=PATIENCE_S * 1000)

    # --- commands

    def counts(self):
        """Return the number of correct blocks by kind of read, of "wrong" ones, and of "registrations"."""
        with self._counting:
            return {"wrong": 0, **self._counts, "registrations": self._device.registrations}

    def epochs(self):
        """Return the epochs of the agents that the client, the pool and the worker are connected to."""
        self._cache.get_into([bytes(32)], [bytearray(BYTES)])
        connections = self._client.live, self._pool.connection, getattr(self._worker._agent, "connection", None)
        return [connection and connection.ready.epoch for connection in connections]

    def pause(self, kind, keys=()):
        """Return once an access of this kind is half done. If there are keys, start that access."""
        self._paused, self._resumed = threading.Event(), threading.Event()
        self._pause_in = kind
        self._access = threading.Thread(target=getattr(self, f"_{kind}") if keys else None, args=(keys,), daemon=True)
        self._access.start()
        assert self._paused.wait(PATIENCE_S), f"no {kind} began"

    def resume(self):
        self._resumed.set()
        self._access.join()

    def fork(self):
        """Fork an idle child that exits with this process, and return its PID."""
        read_fd, write_fd = os.pipe()
        if not (child := os.fork()):
            os.close(write_fd)
            os.read(read_fd, 1)
            os._exit(0)
        return child

    def churn(self, seed, written, read):
        """Write and read random keys in every way, forever. Accesses are slow, so that most kills interrupt some."""

        def repeat(access, keys):
            rng = random.Random(f"{seed}{access.__name__}")
            while True:
                with contextlib.suppress(P2PKVError):
                    access(rng.sample(keys, BATCH))
                time.sleep(rng.uniform(0, 0.05))

        delays = random.Random(seed)
        self._dwell = lambda kind: time.sleep(delays.uniform(0, 0.5 if kind == "hold" else 0.02))
        for keys, *accesses in (written, self._save, self._put), (read, self._load, self._hold, self._get, self._job):
            for access in accesses:
                threading.Thread(target=repeat, args=(access, keys), daemon=True).start()

    # --- accesses

    def _midway(self, kind):
        if kind == self._pause_in:
            self._pause_in, resumed = None, self._resumed
            self._paused.set()
            resumed.wait()
        else:
            self._dwell(kind)

    def _check(self, kind, keys, blocks, hits):
        with self._counting:
            for key, block, hit in zip(keys, blocks, hits, strict=True):
                if hit:
                    self._counts[kind if bytes(block) == block_of(key) else "wrong"] += 1

    def _save(self, keys):
        pages = range(self._next_page, self._next_page + BATCH)
        self._next_page = pages.stop % SAVED_PAGES
        for key, page in zip(keys, pages, strict=True):
            self._pool.empty(page)
            self._memory[:, page] = np.frombuffer(block_of(key), np.uint8).reshape(2, -1)
        self._pool.fill((page, 0, key) for key, page in zip(keys, pages, strict=True))

    def _put(self, keys):
        self._cache.put(keys, [block_of(key) for key in keys])

    def _load(self, keys):
        for key, page in zip(keys, LOADED_PAGES, strict=True):  # one at a time, because any miss fails a load
            hit = self._worker.load(LAYOUT, [key], [page], time.monotonic() + self._client.deadline_ms / 1000)
            self._check("load", [key], [self._memory[:, page]], [hit])

    def _hold(self, keys):
        with self._cache.hold(keys, deadline_ms=self._client.deadline_ms) as held:
            self._midway("hold")
            self._check("hold", keys, held.blocks, held.blocks)

    def _get(self, keys):
        buffers = [bytearray(BYTES) for _ in keys]
        self._check("get", keys, buffers, self._cache.get_into(keys, buffers))

    def _directory(self, keys):
        """Read as ``get_into`` does when it is stopped after it has chosen its connection."""
        buffers, directory = [bytearray(BYTES) for _ in keys], self._client.live.directory
        assert all(directory.copy_local(self._cache.namespace, keys, buffers, BYTES))
        self._midway("directory")
        self._check("directory", keys, buffers, directory.copy_local(self._cache.namespace, keys, buffers, BYTES))

    def _job(self, keys):
        self._cache.load(keys, self._region, range(BATCH))
        (result,) = self._client.poll(PATIENCE_S * 1000)
        self._check("job", keys, self._slots, result.ok)


def die(failure):
    threading.__excepthook__(failure)
    os._exit(1)


if __name__ == "__main__":
    gc.disable()
    threading.excepthook = die
    engine = Engine(sys.argv[1])
    for line in sys.stdin:
        method, *arguments = ast.literal_eval(line)
        print(repr(getattr(engine, method)(*arguments)), flush=True)
    os._exit(0)
