"""Collects an engine's prompt tokens until they are reported to the agent. This module performs no I/O."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from p2pkv.types import Layout
from p2pkv.wire.causes import Cause
from p2pkv.wire.engine import MISSED_RUNS_MAX, MissedBlocks, ReportPrefill
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.saved import SavedPrefill
from p2pkv.wire.token_sources import TokenSource

REPORT_KEYS_MAX: Final = 3 * KEYS_MAX
"""Maximum number of keys in one report, so that it fits in a frame."""


@dataclass
class PrefillReport:
    """The contents of one REPORT_PREFILL message. Its size is bounded, however long the agent is absent."""

    cached_tokens: int = 0
    computed: Counter[Cause] = field(default_factory=Counter)
    saved: SavedPrefill = field(default_factory=SavedPrefill)  # a part of cached_tokens
    sources: Counter[TokenSource] = field(default_factory=Counter)  # of whole prompts
    _missed: list[tuple[Layout, list[bytes]]] = field(default_factory=list)
    _keys: int = 0

    def __bool__(self) -> bool:
        return bool(self.cached_tokens or self.computed or self.sources or self._missed)

    def add_missed(self, layout: Layout, keys: list[bytes]) -> None:
        """Add blocks whose cause the agent determines. If it has fallen too far behind, only their tokens are kept."""
        for first in range(0, len(keys), KEYS_MAX):
            run = keys[first : first + KEYS_MAX]
            if len(self._missed) < MISSED_RUNS_MAX and self._keys + len(run) <= REPORT_KEYS_MAX:
                self._missed.append((layout, run))
                self._keys += len(run)
            else:
                self.computed[Cause.LOOKUP_FAILED] += len(run) * layout.block_tokens

    def merge(self, other: PrefillReport) -> None:
        """Add the tokens of a later report."""
        self.cached_tokens += other.cached_tokens
        self.saved += other.saved
        self.computed.update(other.computed)
        self.sources.update(other.sources)
        for layout, keys in other._missed:
            self.add_missed(layout, keys)

    def message(self) -> ReportPrefill:
        """Return the message for the agent."""
        return ReportPrefill(
            self.cached_tokens,
            {cause.value: tokens for cause, tokens in self.computed.items() if tokens},
            [MissedBlocks(layout.namespace, keys) for layout, keys in self._missed],
            self.saved,
            {source.value: tokens for source, tokens in self.sources.items()},
        )
