"""Lets SGLang run without its compiled kernels. Import this module before SGLang.

Only HiCache's copies between device and host are replaced.
"""

from __future__ import annotations

import importlib
import itertools
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec
from typing import Any, Final
from unittest.mock import MagicMock

from torch import Tensor

ABSENT_PACKAGES: Final = ("torchvision", "sgl_kernel", "soundfile")
HOST_POOLS: Final = "sglang.srt.mem_cache.pool_host"


class _AbsentPackages:
    """An import finder and loader that supplies mocks."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        loader: Any = self
        is_absent = name.partition(".")[0] in ABSENT_PACKAGES
        return ModuleSpec(name, loader, is_package=True) if is_absent else None

    def create_module(self, spec: ModuleSpec) -> MagicMock:
        return MagicMock(__path__=[], __spec__=spec, __name__=spec.name)

    def exec_module(self, module: object) -> None:
        pass


def _runs(host_indices: Tensor, device_indices: Tensor, page_size: int) -> Iterator[tuple[slice, slice]]:
    """Yield the host pages and the device rows of each run of pages that are consecutive on both sides."""
    pages = host_indices[::page_size] // page_size
    rows = device_indices[::page_size]
    gaps = (pages.diff() != 1) | (rows.diff() != page_size)
    bounds = [0, *(gaps.nonzero().flatten() + 1).tolist(), len(pages)] if len(pages) else []
    for start, end in itertools.pairwise(bounds):
        page = int(pages[start])
        row = int(rows[start])
        yield slice(page, page + end - start), slice(row, row + (end - start) * page_size)


def _copy(
    src_layers: Sequence[Tensor], dst_layers: Sequence[Tensor], src_indices: Tensor, dst_indices: Tensor, page_size: int
) -> None:
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[dst_indices] = source[src_indices]


def _copy_to_pages(
    src_ptrs: Sequence[Tensor], dst_ptrs: Sequence[Tensor], src_indices: Tensor, dst_indices: Tensor, page_size: int
) -> None:
    layers = len(src_ptrs) // len(dst_ptrs)
    for pages, rows in _runs(dst_indices, src_indices, page_size):
        for at, source in enumerate(src_ptrs):
            target = dst_ptrs[at // layers][pages, at % layers]
            target.copy_(source[rows].view_as(target))


def _copy_from_pages(
    src_ptrs: Sequence[Tensor],
    dst_ptrs: Sequence[Tensor],
    src_indices: Tensor,
    dst_indices: Tensor,
    layer_id: int,
    page_size: int,
) -> None:
    for pages, rows in _runs(src_indices, dst_indices, page_size):
        for host_pool, target in zip(src_ptrs, dst_ptrs, strict=True):
            source = host_pool[pages, layer_id]
            target[rows].view_as(source).copy_(source)


def _install() -> None:
    importlib.import_module("transformers")  # it must find torchvision missing
    sys.meta_path.append(_AbsentPackages())
    # The scheduler of SGLang 1.0 imports this module, which needs torchvision.
    sys.modules["sglang.srt.multimodal.exact_gpu_image_preprocess"] = MagicMock()
    common: Any = importlib.import_module(f"{HOST_POOLS}.common")
    common._cuda_host_register = lambda *_: None
    for name in ("dsa", "mamba", "mha", "mla"):
        module: Any = importlib.import_module(f"{HOST_POOLS}.{name}")
        module.transfer_kv_direct = _copy
        module.transfer_kv_all_layer_direct_lf_pf = _copy_to_pages
        module.transfer_kv_per_layer_direct_pf_lf = _copy_from_pages


_install()
