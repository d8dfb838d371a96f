"""Prompts for the capacity curve."""

from __future__ import annotations

import random


def prompt(name: object, blocks: int) -> bytes:
    return random.Random(str(name)).randbytes(8 * blocks)
