"""One request of a fetch to one source, while it is under way."""

from __future__ import annotations

import asyncio
from typing import Generic

from p2pkv.transport.base import CallOff
from p2pkv.transport.landing import P
from p2pkv.transport.schedule import Piece


class Pull(Generic[P]):
    """A piece that is being pulled, and where its blocks go."""

    def __init__(
        self, piece: Piece, keys: list[bytes], slots: list[P], size: int, background: bool, now: float
    ) -> None:
        self.piece = piece
        self.background = background  # as it was let in
        self.keys, self.slots = keys, slots  # of the piece's positions, in order
        self.open = set(range(len(slots)))  # those that are not settled yet
        self.size = size
        self.came_bytes = 0
        self.task: asyncio.Task[None] | None = None
        self.heard_at = now
        self.silent = False
        self.node_answers = False  # it did so elsewhere while nothing came of this
        self.lost = False  # given up after too long a silence
        self.call_off = CallOff()
