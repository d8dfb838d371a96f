"""Matches a waiting request with SGLang's radix tree, without reserving recurrent state for it."""

from __future__ import annotations

import functools
import importlib
from typing import Any, Final

MODES_MODULE: Final = "sglang.srt.mem_cache.prefill_match"


@functools.cache
def probe_arguments() -> dict[str, Any]:
    """Return the arguments of ``Req.init_next_round_input`` with which SGLang only inspects a request's hit."""
    try:
        modes = importlib.import_module(MODES_MODULE).PrefixMatchMode
    except ModuleNotFoundError:  # before SGLang 1.0.2
        return {"cow_mamba": False}
    return {"match_mode": modes.PROBE}
