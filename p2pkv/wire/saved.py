"""The prefill that p2pkv saved beyond the engines' own caches. docs/hit-rate.md says what counts."""

from __future__ import annotations

import math
import operator

import msgspec
from msgspec.structs import astuple

from p2pkv.wire.fields import U64


class SavedPrefill(msgspec.Struct, frozen=True, array_like=True):
    """The savings of a request, an engine or a node.

    Attributes:
        tokens: prompt tokens that p2pkv supplied, and that their engine would otherwise have computed.
        untimed_tokens: those of ``tokens`` whose engine had not measured its prefill rate.
        prefill_us: the estimated prefill time of the others.
        unconfirmed_tokens: further tokens, loaded by clients that do not report whether they used them.
    """

    tokens: U64 = 0
    untimed_tokens: U64 = 0
    prefill_us: U64 = 0
    unconfirmed_tokens: U64 = 0

    @classmethod
    def of(cls, tokens: int, prefill_s: float) -> SavedPrefill:
        """Return the savings of one hit. ``prefill_s`` is infinite if it is unknown."""
        return cls(tokens, 0, round(prefill_s * 1e6)) if math.isfinite(prefill_s) else cls(tokens, tokens)

    def __add__(self, other: SavedPrefill) -> SavedPrefill:
        return SavedPrefill(*map(operator.add, astuple(self), astuple(other)))

    def __sub__(self, other: SavedPrefill) -> SavedPrefill:
        return SavedPrefill(*map(operator.sub, astuple(self), astuple(other)))
