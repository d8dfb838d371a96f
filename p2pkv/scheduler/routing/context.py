"""Selects the engines whose context length holds a request."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint

DENSE_TOKEN_BYTES: Final = 2
"""A conservatively low estimate of bytes per token, used to check whether an untokenized prompt fits an engine's
context length.
"""


def long_enough(tokens: int, engines: Sequence[Endpoint], *, counted: bool) -> Sequence[Endpoint]:
    """Return the engines for a request that needs a context of ``tokens``, which is ``counted`` or a high estimate."""
    fitting, now = _with_context_for(tokens, engines), time.monotonic()
    if not counted and len(fitting) < len(engines) and all(each.paused(now) for each in fitting):
        return engines  # the estimate is high, so a healthy engine may still fit
    return fitting


def _with_context_for(tokens: int, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
    """Return the engines whose context length is at least ``tokens``. If there are none, return the engines with the
    longest context length.
    """
    fitting = [each for each in engines if each.context_tokens >= tokens]
    if fitting:
        return fitting
    longest = max(each.context_tokens for each in engines)
    return [each for each in engines if each.context_tokens == longest]
