"""A KV event consumer based on vLLM's documentation, independent of p2pkv's implementation.

Like vLLM's example subscriber, it detects gaps in sequence numbers and requests missed messages from the replay socket.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import msgspec
import zmq

END = b"\xff" * 8


class Consumer:
    """A context manager that subscribes to KV events and tracks the publisher's cache.

    ``blocks`` maps each medium to its block hashes. ``tokens`` and ``parents`` cover the blocks that were published
    with token IDs. ``missed`` lists the sequence numbers that had to be replayed, and ``heard`` those that were
    applied.
    """

    def __init__(self, endpoint: str, replay: str = "", topic: str = "") -> None:
        self.blocks: defaultdict[str | None, set[int]] = defaultdict(set)
        self.tokens: dict[int, list[int]] = {}
        self.parents: dict[int, int | None] = {}
        self.missed: list[int] = []
        self.received: list[int] = []
        self.last = -1
        self._topic = topic.encode()
        self._context = zmq.Context()
        self.sub = self._context.socket(zmq.SUB)
        self.sub.subscribe(topic)
        self.sub.connect(endpoint)
        self._replay = self._context.socket(zmq.DEALER)
        if replay:
            self._replay.connect(replay)

    def __enter__(self) -> Consumer:
        return self

    def __exit__(self, *_: object) -> None:
        self._context.destroy(linger=0)

    def begin(self) -> None:
        """Reset the tracked blocks and replay all available messages, as after a reconnect."""
        self.blocks.clear()
        self.last = -1
        self.replay()

    def replay(self, first: int = 0) -> None:
        """Request and apply the messages starting at sequence number ``first``."""
        self._replay.send_multipart((b"", first.to_bytes(8, "big")))
        while True:
            assert self._replay.poll(10_000), "the replay request timed out"
            empty, topic, number, payload = self._replay.recv_multipart()
            assert empty == b""
            if number == END:
                assert payload == b""
                return
            assert topic.startswith(self._topic)
            self._take(int.from_bytes(number, "big"), payload)

    def read(self, *, lose: Callable[[int], bool] = lambda number: False, wait_ms: int = 0) -> None:
        """Apply pending messages. ``lose`` selects sequence numbers to drop, to simulate message loss."""
        while self.sub.poll(wait_ms):
            topic, number, payload = self.sub.recv_multipart()
            assert topic.startswith(self._topic)
            now = int.from_bytes(number, "big")
            if lose(now):
                continue
            if now < self.last:  # the publisher restarted with an empty cache
                self.blocks.clear()
                self.last = -1
            if now > self.last + 1:
                self.missed += range(self.last + 1, now)
                self.replay(self.last + 1)
            self._take(now, payload)

    def _take(self, number: int, payload: bytes) -> None:
        if number <= self.last:
            return
        self.last = number
        self.received.append(number)
        _, events, rank = msgspec.msgpack.decode(payload)
        assert rank == 0
        for event in events:
            getattr(self, f"_{event.pop('type')}")(**event)

    def _BlockStored(
        self,
        block_hashes: list[int],
        parent_block_hash: int | None,
        token_ids: list[int],
        block_size: int,
        lora_id: int | None,
        medium: str | None,
        lora_name: str | None,
        **_: Any,
    ) -> None:
        self.blocks[medium].update(block_hashes)
        if token_ids:
            assert len(token_ids) == len(block_hashes) * block_size
            for i, (block, parent) in enumerate(zip(block_hashes, [parent_block_hash, *block_hashes], strict=False)):
                self.tokens[block] = token_ids[i * block_size : (i + 1) * block_size]
                self.parents[block] = parent

    def _BlockRemoved(self, block_hashes: list[int], medium: str | None, **_: Any) -> None:
        self.blocks[medium].difference_update(block_hashes)

    def _AllBlocksCleared(self) -> None:
        self.blocks.clear()
