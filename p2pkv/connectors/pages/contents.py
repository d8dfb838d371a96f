"""Decides from their KV pages whether ranks hold the same heads, for vLLM and SGLang. Requires PyTorch.

On GPUs, each rank tunes its own kernels, so equal ranks may add in another order and round a few values the other way.
Which layers that affects differs with each start. If it counted as a difference, each replica would get its own layout.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

import torch

ROUNDED_TYPES: Final = (torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2)
"""The types to which kernels round their float32 sums. Pages of any other type must have the same bytes."""
RUN_VALUES: Final = 32
"""The number of consecutive values that are compared together, so that large keys cannot hide small values."""
RUN_ERROR_MAX_EPS: Final = 2
"""The largest relative error of such a run, in units of its type's precision."""
PAGE_ERROR_MAX: Final = 1 / 64
"""The largest relative error of a page. Another fp8 scale can stay within the precision, but changes most values."""


class PageContents(NamedTuple):
    """A page's bytes, which are mostly zero, and the type of its values, or None if it has a packed format."""

    compressed: bytes
    dtype: torch.dtype | None

    @classmethod
    def of(cls, page: torch.Tensor, dtype: torch.dtype | None) -> PageContents | None:
        """Return the contents of a page, or None if it is all zero."""
        raw = page.cpu().contiguous().view(torch.uint8).numpy()
        return cls(zlib.compress(raw.tobytes()), dtype) if raw.any() else None


def hold_same_heads(pages: Sequence[PageContents | None]) -> bool:
    """Return whether the same page of several ranks is equal up to rounding. A page of zeros proves nothing."""
    first, *others = pages
    if first is None:
        return False
    return all(other is not None and _differ_only_by_rounding(first, other) for other in others)


def _differ_only_by_rounding(first: PageContents, second: PageContents) -> bool:
    if first == second:
        return True
    dtype = first.dtype
    if dtype not in ROUNDED_TYPES or dtype != second.dtype:
        return False
    runs = _runs(first, dtype)
    errors = (runs - _runs(second, dtype)).norm(dim=1)
    sizes = runs.norm(dim=1)
    number_format = torch.finfo(dtype)
    # Below the smallest normal number, the distance between values no longer shrinks.
    errors_max = RUN_ERROR_MAX_EPS * number_format.eps * sizes.clamp(min=number_format.smallest_normal)
    is_each_run_close = bool(sizes.isfinite().all() and (errors <= errors_max).all())
    return is_each_run_close and bool(errors.norm() <= PAGE_ERROR_MAX * sizes.norm())


def _runs(contents: PageContents, dtype: torch.dtype) -> torch.Tensor:
    values = torch.frombuffer(bytearray(zlib.decompress(contents.compressed)), dtype=dtype)
    # In float32, the squares of the smallest bfloat16 values would be zero.
    return values.double().view(-1, math.gcd(RUN_VALUES, len(values)))
