import hashlib
import itertools
import os
import random
from unittest.mock import patch

from p2pkv.testing import BLOCK_BYTES, BLOCK_TOKENS, Prompt

_seeds = itertools.count()


def new_prompt(blocks=6, block_bytes=BLOCK_BYTES):
    chance = random.Random(next(_seeds))
    tokens = chance.choices(range(2, 128), k=blocks * BLOCK_TOKENS + 1)
    return Prompt(tokens, [chance.randbytes(block_bytes) for _ in range(blocks)])


def hashes(prompt):
    ends = range(BLOCK_TOKENS, len(prompt.tokens), BLOCK_TOKENS)
    return [hashlib.sha256(bytes(prompt.tokens[:end])).digest() for end in ends]


def options(setup):
    """Return a replica's connector options. They omit the KV dtype, which the connector must detect."""
    return {name: value for name, value in setup._asdict().items() if name != "dtype"}


def variables(prefix, values):
    return patch.dict(os.environ, {prefix + name.upper(): str(value) for name, value in values.items()})
