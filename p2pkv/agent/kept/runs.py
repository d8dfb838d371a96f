"""Decides whether an agent may adopt the memory that an earlier run has left. This module performs no I/O."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

import msgspec

from p2pkv.config import Config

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


def why_cold(previous: Run, run: Run, kept_since: int) -> ColdStart | None:
    """Return why a run must not adopt the previous one's memory, if there is a reason.

    An engine that loses its access still maps the arena, and the other engines could read its blocks there. So access
    is revoked only by a new arena.

    Args:
        kept_since: the epoch since which every start of this node has used this keeper.
    """
    for name, value in run.settings.items():
        if (before := previous.settings.get(name, value)) != value:
            return ColdStart(Cause.SETTINGS, f"{name} changed from {before!r} to {value!r}")
    if run.tenants and not (previous.tenants and set(previous.tenants) <= set(run.tenants)):
        return ColdStart(Cause.SETTINGS, "engine.tenants now excludes users or tenants that had access to the memory")
    if kept_since > (previous.epoch if previous.node == run.node else 1):
        return ColdStart(Cause.STALE, "an agent ran without this keeper in between, and may have deleted kept blocks")
    if run.crashes >= CRASHES_MAX:
        return ColdStart(Cause.CRASHES, f"the agent crashed {run.crashes} times in a row with the kept memory")
    return None
