"""The sizes of a model's KV cache."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Bytes:
    """An amount of KV in one engine. Several of its hosts and ranks may have the same head.

    Attributes:
        stored: its size in the arenas.
        on_hosts: what the engine's hosts together fetch for a hit.
        on_gpus: its size on all GPUs.
    """

    stored: int = 0
    on_hosts: int = 0
    on_gpus: int = 0

    def __add__(self, other: Bytes) -> Bytes:
        return Bytes(self.stored + other.stored, self.on_hosts + other.on_hosts, self.on_gpus + other.on_gpus)

    def __mul__(self, count: int) -> Bytes:
        return Bytes(self.stored * count, self.on_hosts * count, self.on_gpus * count)

    @classmethod
    def without_copies(cls, size_bytes: int) -> Bytes:
        """Return KV that is divided among all ranks."""
        return cls(size_bytes, size_bytes, size_bytes)


@dataclass(frozen=True)
class Ranks:
    """The tensor-parallel ranks that hold a token's KV, their hosts, and the copies that the connector stores."""

    count: int
    hosts: int = 1
    stores_host_copies: bool = False
    stores_head_copies: bool = False

    def hold_heads(self, size_bytes: int, heads: int) -> Bytes:
        """Return KV that is divided by heads. With more ranks than heads, each rank has one."""
        held = self._hold(size_bytes, heads)
        return Bytes.without_copies(held.on_gpus) if self.stores_head_copies else held

    def hold_latent(self, size_bytes: int) -> Bytes:
        """Return KV of which every rank has a copy."""
        return self._hold(size_bytes, heads=1)

    def _hold(self, size_bytes: int, heads: int) -> Bytes:
        on_hosts = size_bytes * max(heads, self.hosts) // heads
        on_gpus = size_bytes * max(heads, self.count) // heads
        stored = on_hosts if self.stores_host_copies else size_bytes
        return Bytes(stored, on_hosts, on_gpus)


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
