"""The reasons for which a drain leaves blocks behind, each with what the operator can do."""

from __future__ import annotations

import enum

from p2pkv.errors import DeadlineExceeded, LayoutMismatch, P2PKVError, PeerUnavailable


class Obstacle(enum.StrEnum):
    """A reason for which blocks were not handed over. The value is the advice."""

    NO_PEER = "No peer is reachable. Start one, or see why with p2pkv status."
    SILENT = "A peer did not respond. Check it with p2pkv doctor --cluster."
    DRAINING = "A peer is draining or stopping too. Wait until it is back, or undo its drain."
    TENANT = "A peer does not serve the blocks' tenant. Start an engine of the tenant there, or set its engine.tenants."
    LAYOUT = "A peer cannot store the blocks' layout. Compare layouts and versions with p2pkv doctor --cluster."
    TOO_LARGE = "A peer's arena is too small for blocks of this size. Raise its store.capacity."
    NO_ROOM = "A peer has no more room in its arena or in the tenant's quota. Add a node, or raise store.quotas if set."
    PULL_FAILED = "A peer accepted blocks, but could not fetch them. Run p2pkv status there and on this node."
    REJECTED = "A peer rejected the blocks. Check its log."
    NOT_KEPT = "Peers evicted blocks that they had fetched, or left. Add a node, or wait for less traffic."
    TIME = "The time ran out. Use a larger --within."
    RESTARTING = "A stopped peer did not return in time. Start its agent."
    TOP = "The size limit was reached. Raise --top, or omit it."
    DISK = "A disk of this node has failed, so its blocks were not offered. See p2pkv status."
    HBM = "A drain does not move blocks that are only in the engines' HBM."
    INTERNAL = "The drain failed. Report the error in the agent's log."


def obstacle_of(error: P2PKVError) -> Obstacle:
    """Classify a failed offer. Released agents send most refusals with one error code, so the text has to decide."""
    if isinstance(error, LayoutMismatch):
        return Obstacle.LAYOUT
    for obstacle, phrases in (
        (Obstacle.TENANT, ["does not serve"]),
        (Obstacle.DRAINING, ["drain", "shutting down"]),
        (Obstacle.TOO_LARGE, ["a block of this layout"]),
        (Obstacle.LAYOUT, ["layout", "namespace"]),
    ):
        if any(phrase in error.message for phrase in phrases):
            return obstacle
    return Obstacle.SILENT if isinstance(error, DeadlineExceeded | PeerUnavailable) else Obstacle.REJECTED
