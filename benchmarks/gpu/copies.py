"""Measures saves and loads through a real agent, by page size. It needs PyTorch and a GPU, but no engine."""

from __future__ import annotations

import contextlib
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import torch

from benchmarks.gpu.copy_rate import contiguous_rate
from benchmarks.gpu.rows import P2PKV, Copies
from p2pkv.client import AgentClient, Layout
from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.launch.agent import LocalAgent, agent_arguments
from p2pkv.launch.child import ProcessFailed
from p2pkv.wire.pages import PagePart, WorkerPages


class Shape(NamedTuple):
    """One rank's pages. ``tokens`` is the number in each."""

    model: str
    tokens: int
    layers: int
    page_bytes: int


SHAPES: Final = (
    Shape("gpt-oss-rank-fp8", 16, 18, 2 << 10),
    Shape("rank", 16, 80, 8 << 10),
    Shape("rank", 64, 80, 32 << 10),
    Shape("deepseek-v3.2", 64, 61, 41 << 10),
    Shape("dense", 16, 32, 64 << 10),
    Shape("dense", 64, 32, 256 << 10),
    Shape("qwen3.5-35b", 576, 10, 1152 << 10),
)
COPY_BYTES: Final = 4 << 30
BLOCKS_MAX: Final = 8192
ARENA: Final = "32GiB"
ROUNDS: Final = 5
TIMEOUT_S: Final = 60.0


def seconds_of(name: str, transfer: Callable[[], bool]) -> float:
    """Return the duration of a transfer, which must succeed."""
    began_s = time.perf_counter()
    if not transfer():
        raise ProcessFailed(f"the {name} failed")
    return time.perf_counter() - began_s


def measure_shape(agent: LocalAgent, gpu: Cuda, shape: Shape, cleanup: contextlib.ExitStack) -> tuple[float, float]:
    """Return the bytes per second of saves and of loads, as a worker and its scheduler make them."""
    size = shape.page_bytes
    block_bytes = shape.layers * size
    count = min(BLOCKS_MAX, COPY_BYTES // block_bytes)
    layers = torch.randint(256, (shape.layers, 2 * count, size), dtype=torch.uint8, device="cuda")
    pages = random.Random(0).sample(range(2 * count), 2 * count)
    sources = pages[:count]
    targets = pages[count:]
    parts = [[PagePart(number * size, size, layer.data_ptr(), size) for number, layer in enumerate(layers)]]
    name = f"{shape.model}-{shape.tokens}"
    layout = Layout(model=name, revision="random", kv_dtype="uint8", block_tokens=shape.tokens, block_bytes=block_bytes)
    own = WorkerPages(name, 0, len(pages), gpu.memory, gpu.index, parts)
    worker = PageWorker(agent.socket, name, gpu, own, saved=parts, allocations=())
    cleanup.callback(worker.close)
    pool = SharedPool(agent.socket, name, [layout], [name], pages=len(pages), save=True)
    cleanup.callback(pool.close)
    cache = cleanup.enter_context(AgentClient(agent.socket, name=name)).open(layout)
    agent.child.wait_until(lambda: worker.wait_registered(0) and pool.connection is not None, TIMEOUT_S)

    def save() -> bool:
        pool.fill((page, 0, key) for page, key in zip(sources, keys, strict=True))
        return pool.flush()

    def load() -> bool:
        return worker.load(layout, keys, targets, time.monotonic() + TIMEOUT_S)

    saves_s = []
    loads_s = []
    for _ in range(ROUNDS):
        keys = [os.urandom(32) for _ in sources]
        layers[:, targets] = 0
        torch.cuda.synchronize()
        saves_s.append(seconds_of("save", save))
        pool.clear()
        loads_s.append(seconds_of("load", load))
        if not torch.equal(layers[:, sources], layers[:, targets]):
            raise ProcessFailed(f"the loaded pages of {name} differ from the saved ones")
        cache.delete(keys)
    return count * block_bytes / statistics.median(saves_s), count * block_bytes / statistics.median(loads_s)


def main() -> None:
    """Print a row for each shape and direction."""
    gpu = Cuda(0)
    gpu.start()
    with tempfile.TemporaryDirectory() as directory:
        agent = LocalAgent("agent", Path(directory), agent_arguments(capacity=ARENA))
        with agent:
            agent.wait_started()
            for shape in SHAPES:
                with contextlib.ExitStack() as cleanup:
                    rates = measure_shape(agent, gpu, shape, cleanup)
                    limit = contiguous_rate()
                for case, rate in zip(("save", "load"), rates, strict=True):
                    row = Copies(
                        model=shape.model,
                        page=shape.tokens,
                        system=P2PKV,
                        case=case,
                        page_bytes=shape.page_bytes,
                        gb_s=round(rate / 1e9, 1),
                        copy_gb_s=round(limit / 1e9, 1),
                    )
                    print(msgspec.json.encode(row).decode(), flush=True)


if __name__ == "__main__":
    main()
