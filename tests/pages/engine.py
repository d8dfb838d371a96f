"""A minimal engine with KV pages: NumPy arrays, a page pool and one worker per rank."""

from __future__ import annotations

import ast
import os
import signal
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from p2pkv.connectors.gpu.device import HostDevice
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.wire.pages import PagePart, WorkerPages
from tests.cluster.agents import eventually, make_layout, state_of

LAYERS, HEADS, HEAD_BYTES = 3, 4, 4096
LAYOUT = make_layout(LAYERS * HEADS * HEAD_BYTES)
PATIENCE_S = 30.0


def block_of(key: bytes) -> np.ndarray:
    return np.random.default_rng(list(key)).integers(0, 256, (LAYERS, HEADS, HEAD_BYTES), np.uint8)


class Engine:
    """An engine in which ``copies`` adjacent ranks hold the same heads."""

    def __init__(
        self,
        socket: str,
        *,
        ranks: int = 1,
        pages: int = 64,
        save: bool = False,
        direct: bool = True,
        copies: int = 1,
        can_save_late: bool = False,
    ):
        self.copies = copies
        self.shards = shards = ranks // copies
        self.device = HostDevice()
        self.memory = np.zeros((ranks, LAYERS, pages, HEADS // shards, HEAD_BYTES), np.uint8)
        names = [uuid.uuid4().hex for _ in range(ranks)]
        size = HEADS // shards * HEAD_BYTES
        self.workers = []
        for rank, (name, own) in enumerate(zip(names, self.memory, strict=True)):
            shard, copy = divmod(rank, copies)
            parts = [[PagePart((n * shards + shard) * size, size, own[n].ctypes.data, size) for n in range(LAYERS)]]
            saved = [[]] if copy else parts
            told = WorkerPages(name, rank, pages, "DRAM", 0, parts)
            allocations = [(own.ctypes.data, own.nbytes)] * direct
            self.workers.append(PageWorker(socket, "worker", self.device, told, saved=saved, allocations=allocations))
        self.pool = SharedPool(
            socket, "scheduler", [LAYOUT], names, pages=pages, save=save, can_save_late=can_save_late
        )

    def compute(self, keys: list[bytes], pages) -> None:
        for key, page in zip(keys, pages, strict=True):
            self.pool.empty(page)
            self.memory[:, :, page] = self._by_rank(key)
        self.pool.fill((page, 0, key) for key, page in zip(keys, pages, strict=True))

    def load(self, keys: list[bytes], pages, within_s: float = PATIENCE_S) -> bool:
        """Load blocks into pages and return whether that succeeded. On success, verify every byte."""
        pages, deadline = list(pages), time.monotonic() + within_s
        with ThreadPoolExecutor(len(self.workers)) as ranks:
            loaded = all(list(ranks.map(lambda worker: worker.load(LAYOUT, keys, pages, deadline), self.workers)))
        for key, page in zip(keys, pages, strict=True) if loaded else ():
            assert np.array_equal(self.memory[:, :, page], self._by_rank(key)), "WRONG KV"
        return loaded

    def _by_rank(self, key: bytes) -> np.ndarray:
        return np.repeat(np.split(block_of(key), self.shards, axis=1), self.copies, axis=0)

    def close(self) -> None:
        for each in (self.pool, *self.workers):
            each.close()


class EngineProcess:
    """An :class:`Engine` in a subprocess, so that it can be killed or suspended."""

    def __init__(self, socket: str, **options):
        self.process = subprocess.Popen([sys.executable, "-m", __name__], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            self._call(socket, options)
        except BaseException:
            self.close()
            raise

    def compute(self, keys: list[bytes], pages) -> None:
        self._call(keys, list(pages))

    def stop(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        threads = [int(thread) for thread in os.listdir(f"/proc/{self.process.pid}/task")]
        eventually(lambda: all(state_of(thread) == "T" for thread in threads), why="the engine process is suspended")

    def go_on(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        with self.process:
            self.process.kill()

    def _call(self, *arguments) -> None:
        self.process.stdin.write(f"{arguments!r}\n".encode())
        self.process.stdin.flush()
        assert b"done\n" in self.process.stdout


if __name__ == "__main__":
    path, given = ast.literal_eval(input())
    engine = Engine(path, **given)
    print("done", flush=True)
    for line in sys.stdin:
        engine.compute(*ast.literal_eval(line))
        print("done", flush=True)
    os._exit(0)
