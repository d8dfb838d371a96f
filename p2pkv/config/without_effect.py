"""Obsolete settings that are still accepted but ignored. The agent logs a warning for each one at startup.

When a feature is removed, move its setting from ``settings`` to this table. Any value is accepted.
"""

from __future__ import annotations

from typing import Final

WITHOUT_EFFECT: Final[dict[str, str]] = {
    "peer.remember_s": "a restarted agent syncs its peers' indexes within seconds, and `/readyz` waits for that",
    "peer.protocol_max": "all versions use the same peer protocol",
    "engine.short_way": "all gets use the same code path",
    "transport.neighbour_max": "agents on the same host are read like any other peer",
    "transport.one_sided_min": "all reads from a peer use the same transport",
}
"""Maps each obsolete setting (``section.field``) to the reason why it is no longer needed."""
