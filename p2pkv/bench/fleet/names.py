"""The names of systems that a report treats specially, and those of p2pkv's connectors."""

from __future__ import annotations

import enum
from typing import Final

P2PKV: Final = "p2pkv"
ROUTED: Final = "p2pkv-router"
AGAIN: Final = ".again"
"""The suffix of a system's second measurement, which shows the benchmark's noise."""
AT_VERSION: Final = "@"
"""Precedes the version in the name of a system that runs the baseline's p2pkv."""


class Connector(enum.StrEnum):
    """Selects the vLLM integration that local replicas use: the offloading tier ``P2PKVTier``, or the KV connector
    ``P2PKVConnector``.
    """

    TIER = "tier"
    PAGES = "pages"


def is_rival(name: str) -> bool:
    """Return whether a system has no part of p2pkv. The name may also be one that the user gave to engines."""
    return P2PKV not in name and not name.endswith(("+router", AGAIN))
