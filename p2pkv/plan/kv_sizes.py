"""The sizes of a model's KV cache."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Bytes:
    """An amount of KV in one engine: its size in the arenas, and on all GPUs, where several ranks may have a head."""

    stored: int = 0
    on_gpus: int = 0

    def __add__(self, other: Bytes) -> Bytes:
        return Bytes(self.stored + other.stored, self.on_gpus + other.on_gpus)

    def __mul__(self, count: int) -> Bytes:
        return Bytes(self.stored * count, self.on_gpus * count)

    @classmethod
    def without_copies(cls, size_bytes: int) -> Bytes:
        """Return KV that is divided among all ranks."""
        return cls(size_bytes, size_bytes)


@dataclass(frozen=True)
class Ranks:
    """The tensor-parallel ranks that hold a token's KV, and the number of hosts that each store their part of it."""

    count: int
    hosts: int = 1

    def hold(self, size_bytes: int, heads: int) -> Bytes:
        """Return KV that is divided by heads. Each rank has at least one, and a host stores each of its heads once."""
        stored = size_bytes * max(heads, self.hosts) // heads
        on_gpus = size_bytes * max(heads, self.count) // heads
        return Bytes(stored, on_gpus)


@dataclass(frozen=True)
class KvSizes:
    """What each token adds, and what a prefix needs once at its end: recurrent states and sliding windows."""

    token: Bytes = Bytes()
    checkpoint: Bytes = Bytes()

    def __add__(self, other: KvSizes) -> KvSizes:
        return KvSizes(self.token + other.token, self.checkpoint + other.checkpoint)

    @property
    def has_checkpoints(self) -> bool:
        """Whether the model is hybrid."""
        return self.checkpoint != Bytes()

    def session(self, tokens: int) -> Bytes:
        """Return the KV of a session, with its last checkpoint."""
        return self.token * tokens + self.checkpoint
