"""Simulated CUDA and vLLM, as far as they decide how much of the arena a worker may register.

A worker sizes its KV cache as vLLM does by default: the cache gets all free GPU memory except for a margin.
"""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass
from types import ModuleType, SimpleNamespace
from typing import Final

GPU_BYTES: Final = 141 << 30
MODEL_BYTES: Final = 12 << 30
MARGIN_BYTES: Final = 1 << 30
NON_TORCH_RESERVE_BYTES: Final = 512 << 20
PAGE_BYTES: Final = 2 << 20
LONGEST_REQUEST_PAGES: Final = 2_048
HOST_BYTES_PER_TABLE_BYTE: Final = 512
GPU_WORKER: Final = "vllm.v1.worker.gpu_worker"


class Driver:
    """The part of ``torch.cuda`` that registration calls. A registration takes a handle, and GPU memory."""

    def __init__(self, gpus: int) -> None:
        self.free_bytes = [GPU_BYTES - MODEL_BYTES] * gpus
        self.handles = [0] * gpus
        self._thread = threading.local()

    def set_device(self, device: int) -> None:
        """Select the calling thread's GPU."""
        self._thread.device = device

    def mem_get_info(self, device: int) -> tuple[int, int]:
        """Return a GPU's free and total memory."""
        return self.free_bytes[device], GPU_BYTES

    def get_device_properties(self, device: int) -> SimpleNamespace:
        """Return the properties of a discrete GPU."""
        return SimpleNamespace(is_integrated=False)

    def memory_reserved(self, device: int) -> int:
        """Return the memory that PyTorch's allocator holds."""
        return MODEL_BYTES

    def cudart(self) -> SimpleNamespace:
        """Return the CUDA runtime."""
        return SimpleNamespace(cudaHostRegister=self._register)

    def _register(self, address: int, length: int, flags: int) -> SimpleNamespace:
        self.handles[self._thread.device] += 1
        self.free_bytes[self._thread.device] -= length // HOST_BYTES_PER_TABLE_BYTE
        return SimpleNamespace(value=0)


@dataclass
class KvCache:
    """vLLM's extensible KV cache."""

    torch_memory_limit: int = MODEL_BYTES + MARGIN_BYTES - NON_TORCH_RESERVE_BYTES
    reserved_headroom_bytes: int = 0
    torch_reserve_growth_bytes: int = 0

    def set_torch_memory_limit(self, limit_bytes: int) -> None:
        """Cap PyTorch's allocator."""
        self.torch_memory_limit = limit_bytes

    def physical_bytes_for(self, blocks: int) -> int:
        """Return the GPU memory of this many pages."""
        return blocks * PAGE_BYTES

    def blocks_within(self, size_bytes: int) -> int:
        """Return the number of pages that fit into some GPU memory."""
        return size_bytes // PAGE_BYTES


class Worker:
    """A vLLM worker that is configured with ``P2PKVConnector`` and the agent at ``socket``."""

    def __init__(self, driver: Driver, device: int, socket: str) -> None:
        transfer = SimpleNamespace(kv_connector="P2PKVConnector", kv_connector_extra_config={"socket": socket})
        self.vllm_config = SimpleNamespace(kv_transfer_config=transfer)
        self.model_runner = SimpleNamespace(extensible_kv_cache=KvCache())
        self._kv_cache_config = SimpleNamespace(num_blocks=GPU_BYTES // PAGE_BYTES)
        self._driver = driver
        self._device = device

    def init_device(self) -> None:
        """Size and allocate the KV cache, through the function that p2pkv's plugin wraps."""
        pages = sys.modules[GPU_WORKER].measure_kv_cache_blocks(self._driver.free_bytes[self._device])
        self._driver.free_bytes[self._device] -= pages * PAGE_BYTES


def _cache_bytes(free_memory: int, **unused: int) -> int:
    return max(0, free_memory - MARGIN_BYTES)


def install(driver: Driver) -> None:
    """Make this process import the simulated PyTorch and vLLM."""
    sizing = SimpleNamespace(
        measure_kv_cache_bytes=_cache_bytes, KV_CACHE_NON_TORCH_RESERVE_BYTES=NON_TORCH_RESERVE_BYTES
    )
    modules: dict[str, dict[str, object]] = {
        "torch": {"cuda": driver},
        "vllm": {},
        "vllm.config": {"VllmConfig": SimpleNamespace, "get_current_vllm_config_or_none": lambda: None},
        "vllm.v1.core.kv_cache_utils": {
            "get_max_concurrency_for_kv_cache_config": lambda config, plan: plan.num_blocks / LONGEST_REQUEST_PAGES
        },
        "vllm.v1.engine": {"core": _module("core", {"plan_kv_cache": None})},
        "vllm.v1.worker": {"extensible_kv_cache": sizing},
        "vllm.v1.worker.worker_base": {"WorkerWrapperBase": Worker},
        GPU_WORKER: {"measure_kv_cache_blocks": lambda free_bytes: _cache_bytes(free_bytes) // PAGE_BYTES},
    }
    for name, attributes in modules.items():
        sys.modules[name] = _module(name, attributes)


def _module(name: str, attributes: dict[str, object]) -> ModuleType:
    module = ModuleType(name)
    vars(module).update(attributes)
    return module
