"""Transport parameters for tests that run real agents."""

from __future__ import annotations

import importlib.util
from typing import Any

import pytest

HAVE_NIXL = any(importlib.util.find_spec(name) for name in ("nixl_cu12", "nixl_cu13"))
_marks = [
    pytest.mark.nixl,
    pytest.mark.skipif(not HAVE_NIXL, reason="NIXL IS NOT INSTALLED (make nixl): this is not tested over it"),
]

TCP = "tcp"
NIXL = pytest.param("nixl", marks=_marks)
NIXL_TCP = pytest.param("nixl-tcp", marks=_marks)
"""NIXL forced to use TCP, so that the owner's process takes part in every read.

By default, processes on one host may copy directly from each other's memory.
"""


def long(*kinds: Any) -> list[Any]:
    """Mark transports as ``long``, for a test of behavior that is the same over TCP."""
    return [pytest.param(*kind.values, marks=[*kind.marks, pytest.mark.long]) for kind in kinds]


def options(kind: str, **settings: object) -> dict[str, Any]:
    """Return the :meth:`Cluster.start` options for a transport."""
    if kind == "nixl-tcp":
        settings |= {"transport.nixl_tls": "tcp", "transport.nixl_devices": "lo"}
    return {"transport": kind.partition("-")[0], "settings": settings}
