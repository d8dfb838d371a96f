"""A model whose KV is a hash of its weights, its input and the KV that it reads.

As in a real model, one wrong value makes all later ones wrong. The correct KV is that of a run without any cache.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from tests.vllm.offloading_engine import WINDOWS
from tests.vllm.schedules.texts import IMAGE_TOKENS, IMAGES, TOKENS_MAX, Image

NARROW_TOKENS: Final = 7
"""A window that is much shorter than the distance between checkpoints, as in DeepSeek-V4."""
_WINDOW_SPANS: Final = {kind: tokens - 1 for kind, tokens in WINDOWS.items()}
SPANS: Final = _WINDOW_SPANS | {"full": TOKENS_MAX, "state": 1, "narrow": NARROW_TOKENS - 1, "drafter": 0, "ring": 0}
"""The number of earlier tokens whose KV a token reads, by kind of KV cache group."""
DRAFTER_SPAN: Final = _WINDOW_SPANS["drafter"]
"""The same for the drafter, which reads its group only after a token is sampled, as DFlash does."""


class Version(NamedTuple):
    """The parameters that KV is computed with. ``adapter`` is the content of the LoRA adapter, or 0."""

    weights: int
    adapter: int


def encode(weights: int, identifier: str, replica: int) -> int:
    """Return the encoder's output for an image."""
    return hash((weights, zlib.crc32(identifier.encode()), replica if identifier == IMAGES[-1] else 0))


def embed(tokens: Sequence[int], outputs: dict[Image, int]) -> list[int]:
    """Return the model's inputs: the tokens, with the encoder's outputs in the places of the images."""
    inputs = list(tokens)
    for image, output in outputs.items():
        for at in range(image.offset, min(len(inputs), image.offset + IMAGE_TOKENS)):
            inputs[at] = hash((output, at - image.offset))
    return inputs


class Context:
    """The KV of consecutive tokens, by group. The recurrent state after a token counts as that token's KV."""

    def __init__(self, kinds: Sequence[str], values: list[list[int]] | None = None) -> None:
        self._spans = [SPANS[kind] for kind in kinds]
        self.values = values or [[] for _ in kinds]

    def advance(self, version: Version, embedding: int) -> int:
        """Append the KV of one token, and return the token that the model samples after it."""
        attended = (tuple(own[-span:]) for own, span in zip(self.values, self._spans, strict=True) if span)
        hidden = hash((version, embedding, *attended))
        for group, own in enumerate(self.values):
            own.append(hash((hidden, group)))
        return hidden % 100 + 2


class Truth:
    """The correct KV of one request under one version. It is extended as the request grows."""

    def __init__(self, kinds: Sequence[str], version: Version, images: Sequence[Image], replica: int) -> None:
        self._version, self._context = version, Context(kinds)
        self._outputs = {each: encode(version.weights, each.identifier, replica) for each in images}
        self._tokens: list[int] = []

    def of(self, tokens: list[int]) -> list[list[int]]:
        """Return the KV of at least these tokens, by group and position."""
        if self._tokens[: len(tokens)] != tokens:
            if tokens[: len(self._tokens)] != self._tokens:
                self._tokens, self._context.values = [], [[] for _ in self._context.values]
            for embedding in embed(tokens, self._outputs)[len(self._tokens) :]:
                self._context.advance(self._version, embedding)
            self._tokens = list(tokens)
        return self._context.values
