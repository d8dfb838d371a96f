"""What it costs to copy to a GPU, and to register host memory with it. Estimates and simulations share these values.

They were measured on an H200 with PCIe 5. NVIDIA's driver tracks registered memory in 4 KiB pages, even if they are
huge. On Grace, registration costs less: its GPUs use the host's page tables, so CUDA only populates the range.
"""

from __future__ import annotations

from typing import Final

LINK_BYTES_PER_S: Final = 55e9
"""The rate of a large copy between pinned host memory and one GPU, in either direction."""
REGISTRATION_S_PER_BYTE: Final = 0.04e-9
"""The time for which registration stalls the other CUDA calls of its process."""
GPU_SHARE: Final = 1 / 512
"""The GPU memory of one process's page tables, relative to the registered memory: 8 bytes per page."""
HOST_SHARE: Final = 1 / 128
"""The same for the driver's host memory: at least 32 bytes per page, by its source. No cgroup is charged for it."""
COPY_BUFFER_BYTES: Final = 128 << 20
"""The GPU memory through which one process copies small pages."""
ALLOWANCE_BYTES: Final = 128 << 20
"""GPU memory that registration may take from an engine that has none to spare. vLLM sets 512 MiB aside for allocations
outside PyTorch, and by its own measurements uses at most a third of that.
"""


def gpu_bytes(registered_bytes: int) -> int:
    """Return the GPU memory that one process's registration takes."""
    return int(registered_bytes * GPU_SHARE)


def host_bytes(registered_bytes: int) -> int:
    """Return the host memory that one process's registration takes."""
    return int(registered_bytes * HOST_SHARE)
