"""A mock engine that publishes KV events as vLLM's documentation describes them.

It hashes blocks like vLLM, publishes store and remove events, and serves replay requests.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import Any

import msgspec
import zmq

from p2pkv.index.vllm_hashes import VllmHasher

SIZE = 16


class Engine:
    """A context manager that publishes KV events. An empty ``endpoint`` or ``replay`` binds a free port.

    ``blocks`` lists the hashes of the cached blocks, with one entry per copy.
    """

    def __init__(self, endpoint: str = "", replay: str = "", *, arrays: bool = False, kept: int = 10_000) -> None:
        self.blocks: list[int] = []
        self.hasher = VllmHasher()
        self._arrays = arrays
        self._context = zmq.Context()
        self._pub, self._router = self._context.socket(zmq.PUB), self._context.socket(zmq.ROUTER)
        self._pub.bind(endpoint or "tcp://127.0.0.1:0")
        self._router.bind(replay or "tcp://127.0.0.1:0")
        self.endpoint = self._pub.getsockopt_string(zmq.LAST_ENDPOINT)
        self.replay = self._router.getsockopt_string(zmq.LAST_ENDPOINT)
        self._history: deque[tuple[int, bytes]] = deque(maxlen=kept)
        self._next = 0
        self._ended = False
        self._thread = threading.Thread(target=self._serve_replays)
        self._thread.start()

    def __enter__(self) -> Engine:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended = True
        self._thread.join()
        self._context.destroy(linger=0)

    def hashes(self, tokens: list[int]) -> list[int]:
        """Return a prompt's block hashes in the integer form that events use."""
        return [int.from_bytes(each[-8:], "big") for each in self.hasher.block_hashes(tokens, SIZE)]

    def compute(self, tokens: list[int], first: int = 0, *, lost: bool = False) -> None:
        """Cache a prompt's blocks starting at index ``first``, and publish the event."""
        hashes = self.hashes(tokens)
        parent = hashes[first - 1] if first else None
        own = hashes[first:]
        self.blocks += own
        stored = {
            "block_hashes": own, "parent_block_hash": parent, "token_ids": tokens[first * SIZE : len(hashes) * SIZE],
            "block_size": SIZE, "lora_id": None, "medium": "GPU", "lora_name": None,
        }  # fmt: skip
        self.publish([("BlockStored", stored | ({} if self._arrays else {"group_idx": 0}))], lost=lost)

    def evict(self, *hashes: int, lost: bool = False) -> None:
        """Remove blocks from the cache, and publish the events."""
        for block in hashes:
            self.blocks.remove(block)
        self.publish([("BlockRemoved", {"block_hashes": [block], "medium": "GPU"}) for block in hashes], lost=lost)

    def clear(self) -> None:
        """Remove all blocks from the cache, and publish the event."""
        self.blocks.clear()
        self.publish([("AllBlocksCleared", {})])

    def publish(self, events: list[tuple[str, dict[str, Any]]], *, lost: bool = False) -> None:
        """Publish a batch of events. With ``lost``, the message is available only through replay."""
        one = [[kind, *fields.values()] if self._arrays else {"type": kind, **fields} for kind, fields in events]
        self.send(msgspec.msgpack.encode([time.time(), one, 0]), lost=lost)

    def send(self, payload: bytes, *, lost: bool = False) -> None:
        """Publish a raw payload, which may be malformed."""
        number, self._next = self._next, self._next + 1
        self._history.append((number, payload))
        if not lost:
            self._pub.send_multipart((b"", number.to_bytes(8, "big"), payload))

    def _serve_replays(self) -> None:
        while not self._ended:
            if not self._router.poll(20):
                continue
            client, _, first = self._router.recv_multipart()
            for number, payload in list(self._history):
                if number >= int.from_bytes(first, "big"):
                    self._router.send_multipart((client, b"", b"", number.to_bytes(8, "big"), payload))
            self._router.send_multipart((client, b"", b"", b"\xff" * 8, b""))
