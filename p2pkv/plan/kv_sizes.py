"""The sizes of a model's KV cache."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Bytes:
    """An amount of KV in one engine: ``split`` is divided among its tensor-parallel ranks, and each has ``latent``."""

    split: int = 0
    latent: int = 0

    def __add__(self, other: Bytes) -> Bytes:
        return Bytes(self.split + other.split, self.latent + other.latent)

    def __mul__(self, count: int) -> Bytes:
        return Bytes(self.split * count, self.latent * count)

    def total(self, latent_copies: int) -> int:
        """Return the bytes in a place that keeps this many copies of the latent part."""
        return self.split + self.latent * latent_copies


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
