"""Random prompts, each different from all earlier ones of the process."""

import itertools
import random

_seeds = itertools.count()


def prompt_of(tokens=165):
    """Return a prompt, by default of ten blocks and five tokens."""
    return random.Random(next(_seeds)).choices(range(2, 128), k=tokens)
