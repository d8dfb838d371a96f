"""The prompts of all scenarios: texts that share prefixes and images."""

from __future__ import annotations

import functools
import hashlib
import random
from typing import Final, NamedTuple

TEXTS: Final = 6
"""The number of texts that a scenario uses repeatedly."""
TEXT_TOKENS: Final = 195
TOKENS_MAX: Final = 208
"""``max_model_len``."""
IMAGE_TOKENS: Final = 20
IMAGES: Final = (*(hashlib.sha256(bytes([n])).hexdigest() for n in range(3)), "uuid")
"""The images' identifiers. The last is no digest, and means another image on each replica."""


class Image(NamedTuple):
    """An image that takes the place of :data:`IMAGE_TOKENS` tokens."""

    offset: int
    identifier: str


class Prompt(NamedTuple):
    """Tokens, and the images among them."""

    tokens: tuple[int, ...]
    images: tuple[Image, ...] = ()

    def prefix(self, count: int) -> Prompt:
        """Return the first ``count`` tokens, and the rest of an image that they end in."""
        images = tuple(each for each in self.images if each.offset < count)
        return Prompt(self.tokens[: max([count, *(each.offset + IMAGE_TOKENS for each in images)])], images)


@functools.cache
def text(number: int, *, images: bool) -> Prompt:
    """Return a text. Each odd one begins like its predecessor."""
    rng = random.Random(number)
    start = text(number - 1, images=images).prefix(20 * number + 15) if number % 2 else Prompt(())
    tokens = start.tokens + tuple(rng.randrange(2, 102) for _ in range(TEXT_TOKENS - len(start.tokens)))
    offsets = range(len(start.tokens) + rng.randrange(4, 24), TEXT_TOKENS - IMAGE_TOKENS, 70)
    own = [Image(at, IMAGES[-1] if number == TEXTS - 1 else rng.choice(IMAGES[:-1])) for at in offsets]
    return Prompt(tokens, (*start.images, *own) if images else ())
