"""Decides how much host memory an engine's worker may register with its GPU.

Registration takes GPU and host memory after the engine has sized its KV cache. CUDA grants it until none is left, and
the engine would fail later, in its next large batch.
"""

from __future__ import annotations

from typing import Final

import torch

from p2pkv.gpu_costs import ALLOWANCE_BYTES, gpu_bytes
from p2pkv.store.memory import available_memory, host_memory

FREE_BYTES_MIN: Final = 512 << 20
"""Free memory, of the GPU and of the host, that registration leaves."""
WITHHELD_FREE_BYTES_MIN: Final = 256 << 20
"""Free GPU memory that registration leaves while it uses withheld memory. Apart from that memory, a busy vLLM has less
than :data:`FREE_BYTES_MIN` free. If even this much is missing, another process has taken the withheld memory.
"""
HOST_FREE_SHARE_MIN: Final = 0.01
HOST_CHECK_BYTES: Final = 128 << 20
"""Number of bytes that are registered between two readings of the host's free memory."""
MARGIN_BYTES: Final = 1 << 30
SPARE_SHARE: Final = 0.125
"""If an engine's needs are unknown, this share of the free GPU memory above :data:`MARGIN_BYTES` counts as spare."""


def _free_gpu_bytes(device: int) -> int:
    """Return a GPU's free memory. An integrated GPU, such as GB10, shares the host's, and CUDA reports the page cache
    as used.
    """
    if getattr(torch.cuda.get_device_properties(device), "is_integrated", False):
        return host_memory().bytes
    free_bytes: int = torch.cuda.mem_get_info(device)[0]
    return free_bytes


def estimate_spare_bytes(device: int, withheld_bytes: int = 0) -> int:
    """Return the GPU memory that a started engine presumably does not need, apart from what it has withheld."""
    fraction = getattr(torch.cuda, "get_per_process_memory_fraction", None)  # older versions of PyTorch lack it
    if fraction and torch.cuda.is_initialized() and fraction(device) < 1:
        return 0  # the engine has divided up all of the memory, as vLLM's extensible KV cache does
    free_bytes = _free_gpu_bytes(device) - withheld_bytes
    return max(0, int(SPARE_SHARE * (free_bytes - MARGIN_BYTES)))


class RegistrationBudget:
    """The limit on all registrations of one worker together. Callers serialize their access.

    Attributes:
        withheld_bytes: GPU memory that the engine has kept out of its KV cache for registration.
        hint: what the operator can do if the budget is too small.
        spare_bytes: GPU memory that may be used in addition to the allowance. Unless the connector sets it, it is
            estimated at the first registration. It is not estimated again, because a sleeping engine's GPU looks empty.
        registered_bytes: the host memory that is registered.
        releasing: the number of registrations that are giving their memory back.
    """

    def __init__(self, device: int) -> None:
        self._device = device
        self._unchecked_bytes = 0
        self.withheld_bytes = 0
        self.hint = "Give it a smaller KV cache, or lower store.capacity."
        self.spare_bytes: int | None = None
        self.registered_bytes = 0
        self.releasing = 0

    def refusal(self, length: int) -> str:
        """Return why ``length`` more bytes must not be registered now, or "" if they may."""
        if self.spare_bytes is None:
            self.spare_bytes = estimate_spare_bytes(self._device)
        needed_bytes = gpu_bytes(self.registered_bytes + length)
        limit_bytes = self.withheld_bytes + ALLOWANCE_BYTES + self.spare_bytes
        if needed_bytes > limit_bytes:
            return f"the engine can spare only {limit_bytes >> 20} MiB of GPU memory. {self.hint}"
        free_bytes_min = WITHHELD_FREE_BYTES_MIN if needed_bytes <= self.withheld_bytes else FREE_BYTES_MIN
        if _free_gpu_bytes(self._device) - gpu_bytes(length) < free_bytes_min:
            return "the GPU is nearly out of memory. Check whether other processes use it."
        if self._unchecked_bytes < length:
            host = available_memory()  # the cgroup counts too: registering allocates pages that were not prefaulted
            if host.bytes < max(FREE_BYTES_MIN, HOST_FREE_SHARE_MIN * host.total_bytes):
                return f"host memory is nearly used up ({host.limited_by}). Free some, or lower store.capacity."
            self._unchecked_bytes = HOST_CHECK_BYTES
        self._unchecked_bytes -= length
        return ""
