"""Deeply nested values, which are valid as both JSON and YAML."""

DEPTHS = (150, 300, 900, 5_000, 20_000, 50_000, 200_000)
"""The parsers accept the smaller depths, at which a later copy, comparison or encoding can still overflow the stack.

From Python 3.14 on, the limit for C code depends on the size of the stack, and is tens of thousands of levels.
"""
QUICK_DEPTHS = (300, 20_000, 200_000)
"""A depth that each parser accepts, one that only those of JSON accept, and one that none does."""


def nested_values(depths: tuple[int, ...] = DEPTHS) -> list[str]:
    """Return an array and an object of each depth."""
    arrays = ["[" * depth + "]" * depth for depth in depths]
    objects = ['{"a": ' * depth + "1" + "}" * depth for depth in depths]
    return arrays + objects
