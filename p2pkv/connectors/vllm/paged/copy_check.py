"""The startup check that sends a pattern through a worker's copy path, on its real KV cache, in both directions.

The connector copies by address. The check reads and writes the same pages through PyTorch's indexing, so it detects a
wrong address or stride as well as a copy operator that has changed.
"""

from __future__ import annotations

import itertools
import mmap
from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
import torch

from p2pkv.connectors.gpu.device import Device, PageCopy
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.paged.division import GroupParts

REGISTER_S: Final = 10.0
"""Maximum wait for the host buffer to be registered for DMA. After that, the check uses it unregistered."""


def check_copies(device: Device, group: GroupParts) -> None:
    """Load and save a few pages of a KV cache group, and restore their contents. No request may be running.

    Raises:
        CheckFailed: a copy failed, or moved other bytes than those of its pages.
    """
    with checking("page_copy"), torch.inference_mode():
        pages = range(len(group.layers[0]) - 1, -1, -2)[:2]  # adjacent pages would merge into one range
        *offsets, page_bytes = itertools.accumulate((part.length for part in group.parts), initial=0)
        parts = [msgspec.structs.replace(part, offset=at) for part, at in zip(group.parts, offsets, strict=True)]
        host = torch.frombuffer(mmap.mmap(-1, len(pages) * page_bytes), dtype=torch.uint8)
        load = PageCopy.load(parts, pages, host.data_ptr(), range(0, len(host), page_bytes))
        views = [_bytes_of(layer[page]) for page in pages for layer in group.layers]
        original = _read(views)
        registration = device.pin(host.data_ptr(), len(host), owner=host)
        try:
            registration.wait(REGISTER_S)
            _copy_patterns(device, load, host, views)
        finally:
            registration.release()
            _write(views, original)
            device.take_slow_copies()  # the metric counts only the copies of requests


def _copy_patterns(device: Device, load: PageCopy, host: torch.Tensor, views: Sequence[torch.Tensor]) -> None:
    loaded, saved = torch.from_numpy(np.random.default_rng(0).integers(256, size=(2, len(host)), dtype=np.uint8))
    host.copy_(loaded)
    device.copy(load)
    if not torch.equal(_read(views), loaded):
        raise CheckFailed("page_copy", "a pattern that was copied from host memory did not arrive in its KV pages")
    _write(views, saved)
    device.copy(load._replace(is_load=False))
    if not torch.equal(host, saved):
        raise CheckFailed("page_copy", "a pattern that was copied from KV pages did not arrive in host memory")


def _bytes_of(page: torch.Tensor) -> torch.Tensor:
    """Return a view of a page's bytes in memory order."""
    return page.permute(sorted(range(page.ndim), key=page.stride, reverse=True)).view(-1).view(torch.uint8)


def _read(views: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([view.cpu() for view in views])


def _write(views: Sequence[torch.Tensor], contents: torch.Tensor) -> None:
    for view, part in zip(views, contents.split([len(each) for each in views]), strict=True):
        view.copy_(part)
