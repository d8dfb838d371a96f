"""The capacity curve, and the messages with which agents compute it. See ``docs/hit-rate.md``.

They are sent only to nodes that advertise :data:`FEATURE`.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.fields import U32, U64

FEATURE: Final = "curve"
SCALES: Final = (0.5, 1.0, 2.0, 4.0)
"""The simulated multiples of the cell's arenas."""
SAMPLE_BYTES_MAX: Final = 512 << 10
LOOKUPS_MAX: Final = 1 << 14

Fraction = Annotated[float, Meta(ge=0, le=1)]
Seconds = Annotated[float, Meta(ge=0, le=1e12)]
SampledLookup = tuple[Seconds, U32, U64, U32, U32, Annotated[bytes, Meta(max_length=SAMPLE_BYTES_MAX)]]
"""A lookup's time on the sender's clock; the lookups and prompt tokens since the previous entry, this one included;
the tokens per block; how many of the sampled blocks the engine had itself; and the packed sampled blocks.

An entry with no lookups is a store that extends a prompt or, with no tokens per block, a use that does not count.
"""


class CurvePoint(msgspec.Struct, frozen=True):
    """The predicted share of prompt tokens that hit with ``scale`` times the cell's arenas; None is unlimited.

    Until the point is ``warm``, its simulated cache was still filling, so the hit rate may be too low.
    """

    scale: Annotated[float, Meta(gt=0, le=1024)] | None
    capacity_bytes: U64 | None
    hit_rate: Fraction
    warm: bool


class CapacityCurve(msgspec.Struct, frozen=True):
    """The cell's predicted hit rate at several sizes of its memory.

    Attributes:
        capacity_bytes: the arenas of the ``nodes`` that take part.
        nodes_missing: always 0. Agents of 1.5.0 require the field.
        window_s: the recent time that the hit rates cover, in which engines made ``lookups`` lookups.
        sample_one_in: the number of blocks that a sampled block stands for, on average.
        warming_up: the point for the current size is not warm, or the window has too few samples.
        added_hbm_bytes: the GPU pages that every point counts in addition to its arenas.
    """

    points: Annotated[list[CurvePoint], Meta(min_length=1, max_length=16)]
    capacity_bytes: U64
    nodes: U32
    nodes_missing: U32
    window_s: Seconds
    lookups: U64
    sample_one_in: U64
    warming_up: bool
    added_hbm_bytes: U64 = 0


class Simulate(msgspec.Struct, frozen=True, array_like=True):
    """Request to add lookups, possibly none, to the receiver's simulation. The response is SIMULATED.

    An agent sends it to the two live nodes with the lowest IDs, and keeps the curve of the older simulation.

    Attributes:
        sent_at: the time on the sender's clock.
        stride_bytes: the sample has one block in this many bytes.
        checkpoint_share: the share of the sender's memory that sliding windows and recurrent states need.
        prompt_tokens: the cacheable prompt tokens of the sender's engines since its last batch.
        no_checkpoint_tokens: those of them with the cause ``no_checkpoint``.
    """

    sent_at: Seconds
    stride_bytes: U64
    checkpoint_share: Fraction
    lookups: Annotated[list[SampledLookup], Meta(max_length=LOOKUPS_MAX)]
    prompt_tokens: U64 = 0
    no_checkpoint_tokens: U64 = 0


class Simulated(msgspec.Struct, frozen=True, array_like=True):
    """Response to SIMULATE: whether the lookups were added, how long the simulation has run, and its latest result."""

    accepted: bool
    age_s: Seconds
    curve: CapacityCurve | None
