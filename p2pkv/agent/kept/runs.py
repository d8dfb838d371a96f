"""Decides whether an agent may adopt the memory that an earlier run has left. This module performs no I/O."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

import msgspec

from p2pkv.config import Config, parse_size
from p2pkv.store.base import extent_bytes_for

CRASHES_MAX: Final = 3
"""Number of consecutive crashes after which the kept memory is suspected of causing them."""


class Cause(enum.StrEnum):
    """The kinds of cold start."""

    NEW = enum.auto()  # the keeper had no arena of the configured size
    SETTINGS = enum.auto()
    STALE = enum.auto()
    UNREADABLE = enum.auto()
    CRASHES = enum.auto()


class ColdStart(NamedTuple):
    """Why an agent starts with empty memory."""

    cause: Cause
    reason: str


class Run(msgspec.Struct):
    """What a run records about itself. ``crashes`` counts the consecutive crashes before it."""

    node: int
    epoch: int
    settings: dict[str, str]
    tenants: list[str]
    crashes: int = 0
    starting: bool = True

    @classmethod
    def of(cls, config: Config, node: int, epoch: int) -> Run:
        """Describe a run that is starting."""
        settings = {
            "peer.cell": config.peer.cell,
            "store.extent": config.store.extent,
            "engine.socket_mode": f"{int(config.engine.socket_mode, 8):o}",
            "engine.socket_group": config.engine.socket_group,
        }
        return cls(node, epoch, settings, sorted(config.engine.tenants))


def why_cold(previous: Run, run: Run, kept_since: int, arena_bytes: int) -> ColdStart | None:
    """Return why a run cannot trust the previous one's memory, if there is a reason. See also :mod:`.revocation`.

    Args:
        kept_since: the epoch since which every start of this node has used this keeper.
    """
    after = run.settings
    before = after | previous.settings  # another release may not record every setting

    def changed(name: str) -> ColdStart:
        return ColdStart(Cause.SETTINGS, f"{name} changed from {before[name]!r} to {after[name]!r}")

    if before["peer.cell"] != after["peer.cell"]:
        return changed("peer.cell")
    if _extent_bytes(before["store.extent"], arena_bytes) != _extent_bytes(after["store.extent"], arena_bytes):
        return changed("store.extent")
    if kept_since > (previous.epoch if previous.node == run.node else 1):
        return ColdStart(Cause.STALE, "an agent ran without this keeper in between, and may have deleted kept blocks")
    if run.crashes >= CRASHES_MAX:
        return ColdStart(Cause.CRASHES, f"the agent crashed {run.crashes} times in a row with the kept memory")
    return None


def _extent_bytes(setting: str, arena_bytes: int) -> int:
    return extent_bytes_for(arena_bytes) if setting == "auto" else parse_size(setting, key="store.extent")
