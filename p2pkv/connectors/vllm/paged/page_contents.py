"""Compares a KV page of two ranks that should hold the same head. This module does not depend on vLLM.

On GPUs, each rank tunes its own kernels, so equal ranks may add in another order and round a few values the other way.
Which layers that affects differs with each start. If it counted as a difference, each replica would get its own layout.
"""

from __future__ import annotations

import math
import zlib
from typing import Final, NamedTuple

import torch

RUN_VALUES: Final = 32
"""The number of consecutive values that are compared together, so that large keys cannot hide small values."""
RUN_ERROR_MAX_EPS: Final = 2
"""The largest relative error of such a run, in units of its type's precision."""
PAGE_ERROR_MAX: Final = 1 / 64
"""The largest relative error of a page. Another fp8 scale can stay within the precision, but changes most values."""


class PageContents(NamedTuple):
    """A page's bytes, which are mostly zero, and the type to which its values were rounded, if that is known."""

    compressed: bytes
    rounded_to: torch.dtype | None

    @classmethod
    def of(cls, page: torch.Tensor, rounded_to: torch.dtype | None) -> PageContents | None:
        """Return the contents of a page, or None if it is all zero."""
        raw = page.cpu().contiguous().view(torch.uint8).numpy()
        return cls(zlib.compress(raw.tobytes()), rounded_to) if raw.any() else None


def differ_only_by_rounding(first: PageContents, second: PageContents) -> bool:
    """Return whether two pages hold the same values. Pages of an unknown type must have the same bytes."""
    if first == second:
        return True
    dtype = first.rounded_to
    if dtype is None or dtype != second.rounded_to:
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
    return values.float().view(-1, math.gcd(RUN_VALUES, len(values)))
