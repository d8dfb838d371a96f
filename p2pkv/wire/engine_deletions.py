"""Messages through which an engine learns which blocks it must remove from its own caches."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire.deletions import Position
from p2pkv.wire.eviction import PROMPT_BLOCKS_MAX
from p2pkv.wire.fields import U64

FEATURE: Final = "engine-deletions"
"""Feature of an agent that accepts WATCH_DELETIONS."""
LAYOUTS_MAX: Final = 4_096
KEYS_BYTES_MAX: Final = 8 * PROMPT_BLOCKS_MAX
"""Maximum size of the index keys in a response. Beyond it, the engine must remove all blocks."""


class WatchDeletions(msgspec.Struct, frozen=True, array_like=True):
    """Request for the deletions in an engine's caches after a position. The response is DELETIONS_DUE.

    ``position`` is that of the last response that the engine has applied, or nil if the engine has only just started.
    ``age_s`` is the time since that start. With ``wait``, the agent responds only once the position has changed, and
    takes the next such request as the engine's confirmation. ``had_blocks`` says whether the last response concerned
    anything in the engine's own caches.
    """

    layouts: Annotated[list[Layout], Meta(max_length=LAYOUTS_MAX)]
    position: Position | None
    age_s: Annotated[float, Meta(ge=0, le=1e10)]
    wait: bool
    had_blocks: bool = False


class DeletionsDue(msgspec.Struct, frozen=True, array_like=True):
    """Response to WATCH_DELETIONS: the blocks to remove, as packed index keys by namespace, or ``everything``."""

    position: Position
    everything: bool = False
    keys: Annotated[dict[U64, bytes], Meta(max_length=LAYOUTS_MAX)] = {}
