"""Keeps this node's rewrite of an object from overlapping its deletion.

Some object stores reject or ignore the condition of a write, so a rewrite can restore an object that another node has
just deleted. Every node applies a deletion, and does so after its own rewrite.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

WAIT_S: Final = 10.0


class RewriteLock:
    """The blocks that are being rewritten or deleted. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._rewriting: list[tuple[int, bytes]] = []
        self._deleting: list[set[tuple[int, bytes]]] = []

    def is_rewriting(self, namespace: int) -> bool:
        """Return whether any block of a namespace is being rewritten."""
        with self._changed:
            return namespace in dict(self._rewriting)

    @contextmanager
    def rewriting(self, namespace: int, key: bytes) -> Iterator[bool]:
        """Delay a block's deletions, and yield whether it may be rewritten because none has begun."""
        block = (namespace, key)
        with self._changed:
            is_free = not any(block in blocks for blocks in self._deleting)
            self._rewriting.append(block)
        try:
            yield is_free
        finally:
            with self._changed:
                self._rewriting.remove(block)
                self._changed.notify_all()

    @contextmanager
    def deleting(self, namespace: int, keys: Sequence[bytes]) -> Iterator[None]:
        """Wait for the blocks' rewrites, and refuse new ones.

        Raises:
            OSError: on exit, if the wait timed out.
        """
        blocks = {(namespace, key) for key in keys}
        with self._changed:
            self._deleting.append(blocks)
            is_free = self._changed.wait_for(lambda: blocks.isdisjoint(self._rewriting), WAIT_S)
        try:
            yield
        finally:
            with self._changed:
                self._deleting.remove(blocks)
        if not is_free:
            raise OSError("the renewal of a deleted block has not finished")
