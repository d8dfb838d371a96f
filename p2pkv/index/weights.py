"""Identifies the model weights that a layout's blocks were computed with."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from p2pkv.index.adapter_keys import is_adapter_version
from p2pkv.index.key_recipe import is_recipe
from p2pkv.types import PRIVATE_PREFIX, UPDATED_PREFIX, Layout


class Weights(NamedTuple):
    """What the layouts of all ranks and KV groups of one set of weights have in common."""

    tenant: str
    model: str
    revision: str

    @classmethod
    def of(cls, layout: Layout) -> Weights:
        """Return the weights of a layout."""
        return cls(layout.tenant, layout.model, layout.revision)


def can_retire(layout: Layout) -> bool:
    """Return whether a layout's weights exist only in running engines."""
    return layout.revision.startswith((UPDATED_PREFIX, PRIVATE_PREFIX))


def weights_of(layouts: Iterable[Layout]) -> set[Weights]:
    """Return the weights of those layouts that are not placeholders."""
    return {Weights.of(layout) for layout in layouts if not is_adapter_version(layout) and not is_recipe(layout)}
