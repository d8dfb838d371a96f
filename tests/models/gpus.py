"""Makes vLLM believe that it runs on NVIDIA GPUs, so that it picks the backends and block sizes that it would there.

``TEST_GPU`` selects H200, the default, or B200. Import this before anything else imports vLLM.
No kernel runs: models are built on PyTorch's meta device, and the CUDA driver is an empty library that only lets vLLM's
compiled operators load.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import MagicMock, patch

import torch

PROPERTIES: Final = {
    "H200": SimpleNamespace(name="NVIDIA H200", major=9, minor=0, total_memory=141 * 10**9, multi_processor_count=132),
    "B200": SimpleNamespace(name="NVIDIA B200", major=10, minor=0, total_memory=180 * 10**9, multi_processor_count=148),
}[os.environ.get("TEST_GPU", "H200")]
CAPABILITY: Final = (PROPERTIES.major, PROPERTIES.minor)

with tempfile.TemporaryDirectory() as folder:
    driver = f"{folder}/libcuda.so.1"
    subprocess.run(["g++", "-shared", "-Wl,-soname,libcuda.so.1", "-xc++", os.devnull, "-o", driver], check=True)
    ctypes.CDLL(driver)
sys.setdlopenflags(os.RTLD_LAZY)  # the driver's functions are never called

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # with this vLLM keeps Triton although it finds no driver

for name in (
    "qwen2_vl.image_processing_qwen2_vl",
    "qwen2_vl.video_processing_qwen2_vl",
    "qwen3_vl.video_processing_qwen3_vl",
):
    sys.modules[f"transformers.models.{name}"] = MagicMock()  # Qwen3.5's module imports them, and they need torchvision
sys.modules["vllm.transformers_utils.processors.minimax_m3"] = MagicMock()  # likewise


def _install() -> None:
    import vllm.platforms
    from vllm.platforms.cuda import NonNvmlCudaPlatform
    from vllm.platforms.interface import DeviceCapability

    class SimulatedGpu(NonNvmlCudaPlatform):
        get_device_capability = classmethod(lambda cls, device_id=0: DeviceCapability(*CAPABILITY))
        get_device_name = classmethod(lambda cls, device_id=0: PROPERTIES.name)
        get_device_total_memory = classmethod(lambda cls, device_id=0: PROPERTIES.total_memory)
        num_compute_units = classmethod(lambda cls, device_id=0: PROPERTIES.multi_processor_count)
        device_count = classmethod(lambda cls: 8)

    vllm.platforms.current_platform = vllm.platforms._current_platform = SimulatedGpu()


_install()


class _OnMeta(torch.overrides.TorchFunctionMode):
    """Redirects tensors that are made on a GPU by name."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if str(kwargs.get("device")).startswith("cuda") or isinstance(kwargs.get("device"), int):
            kwargs["device"] = "meta"
        return function(*args, **kwargs)


@contextlib.contextmanager
def first_rank(parallel: Any) -> Iterator[None]:
    """Let model code build the layers of rank 0 of a ``ParallelConfig``, without memory or other ranks.

    The rank gets the layers of all pipeline stages.
    """
    from vllm.distributed import parallel_state
    from vllm.v1.attention.ops import dcp, shardq
    from vllm.v1.worker import workspace

    def group(size: int) -> MagicMock:
        place = dict.fromkeys(("rank", "rank_in_group", "local_rank"), 0)
        made = MagicMock(world_size=size, is_first_rank=True, is_last_rank=True, device_communicator=None, **place)
        made.device_group.size.return_value, made.device_group.rank.return_value = size, 0
        return made

    ranks = parallel.tensor_parallel_size
    replicas = parallel.data_parallel_size
    sizes = {"_WORLD": ranks * replicas, "_TP": ranks, "_EP": ranks * replicas, "_PP": 1, "_DP": replicas, "_PCP": 1}
    sizes["_DCP"] = parallel.decode_context_parallel_size
    with (
        patch.multiple(parallel_state, **{name: group(size) for name, size in sizes.items()}),
        patch.multiple(
            torch.cuda,
            Stream=MagicMock,
            Event=MagicMock,
            current_device=lambda: 0,
            get_device_properties=lambda *_: PROPERTIES,
            get_device_capability=lambda *_: CAPABILITY,
        ),
        patch.object(torch.accelerator, "current_device_index", lambda: 0),
        patch.object(shardq, "direct_cp_enabled", lambda *_: False),  # buffers that GPUs share
        patch.object(dcp.MLADCPManager, "__init__", return_value=None),  # likewise
        patch.object(workspace, "_manager", MagicMock()),
        torch.device("meta"),
        _OnMeta(),
    ):
        yield
