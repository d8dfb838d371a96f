"""Names the architecture of a GPU. Kernels choose the byte order of packed KV by it."""

from __future__ import annotations

import torch


def gpu_architecture() -> str:
    """Return the architecture of the GPU that this process uses, such as ``sm90`` or ``gfx942``, or "" without one."""
    if not torch.cuda.is_initialized():
        return ""
    device = torch.cuda.get_device_properties(torch.cuda.current_device())
    return str(device.gcnArchName).partition(":")[0] if torch.version.hip else f"sm{device.major}{device.minor}"
