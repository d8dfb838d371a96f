"""Gives GPU memory that vLLM has withheld or does not need to the registration of the arena."""

from __future__ import annotations

from typing import Any, Final

import torch

from p2pkv.connectors.gpu.registration_budget import RegistrationBudget, estimate_spare_bytes
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.vllm.common.cache_sizing import withheld_by
from p2pkv.gpu_costs import COPY_BUFFER_BYTES, gpu_bytes

SHARE: Final = 0.5
"""The share of the unneeded memory that registration may use. The operator may have left it free for other purposes."""


class SpareMemory:
    """Sets a worker's registration budget after vLLM has sized its KV cache. Use it on the thread that runs the model.

    Args:
        worker: vLLM's worker object.
    """

    def __init__(self, worker: Any, device: int, budget: RegistrationBudget) -> None:
        self._budget = budget
        self._cache: Any = None
        self._taken_bytes = 0
        withheld = withheld_by(worker)
        withheld_bytes = max(0, withheld.bytes - COPY_BUFFER_BYTES)  # the buffers exist by now
        budget.withheld_bytes = withheld_bytes
        budget.hint = withheld.hint
        try:
            self._cache = getattr(worker.model_runner, "extensible_kv_cache", None)
            if self._cache is not None and self._cache.torch_memory_limit is not None:
                self._spare_bytes = int(SHARE * _beyond_margin(self._cache, device, withheld_bytes))
                self._cache.set_torch_memory_limit(self._cache.torch_memory_limit)  # must not fail first in a step
            else:
                utilization = worker.vllm_config.cache_config.gpu_memory_utilization or 0
                unused = (1 - utilization) * torch.cuda.mem_get_info(device)[1]
                self._spare_bytes = min(int(SHARE * unused), estimate_spare_bytes(device, withheld_bytes))
        except (AttributeError, ImportError, TypeError) as error:
            log.warning("p2pkv: cannot tell how much GPU memory this vLLM can spare, so assuming none: %r", error)
            self._cache = None
            self._spare_bytes = 0
        budget.spare_bytes = self._spare_bytes

    def before_step(self) -> None:
        """Lower vLLM's cap on PyTorch's allocator by the spare memory that registration has used.

        The cap includes that memory, so the allocator's cache would grow into the reserve for NCCL and kernels.
        """
        beyond_withheld = gpu_bytes(self._budget.registered_bytes) - self._budget.withheld_bytes
        more = min(beyond_withheld, self._spare_bytes) - self._taken_bytes
        if more > 0 and self._cache is not None and self._cache.torch_memory_limit is not None:
            self._cache.set_torch_memory_limit(self._cache.torch_memory_limit - more)
            self._taken_bytes += more


def _beyond_margin(cache: Any, device: int, withheld_bytes: int) -> int:
    """Return the memory that vLLM would have added to its extensible KV cache with a utilization of 1."""
    from vllm.v1.worker import extensible_kv_cache as sizing

    planned = cache.torch_memory_limit - torch.cuda.memory_reserved(device) + sizing.KV_CACHE_NON_TORCH_RESERVE_BYTES
    free = min(planned, torch.cuda.mem_get_info(device)[0] - withheld_bytes)
    unneeded: int = sizing.measure_kv_cache_bytes(
        init_free_memory=free,
        free_memory=free,
        committed_bytes=0,
        requested_memory=free,
        transient_peak_bytes=cache.reserved_headroom_bytes,
        torch_reserve_growth_bytes=cache.torch_reserve_growth_bytes,
    )
    return unneeded
