"""Detects data-parallel ranks that the router cannot reach. This module performs no I/O.

vLLM labels its metrics with global rank numbers, which start at 0. Only ``P2PKVConnector`` reports the number of ranks.
Without it, only those below a reported rank are known to exist.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.scheduler.engines.endpoint import Endpoint

GRACE_S: Final = 60.0
"""Seconds for which ranks may be missing unreported. A deployment's pods enter and leave DNS at different times."""


class _Group(NamedTuple):
    """The engines whose ranks may belong to one deployment."""

    model: str
    is_prefiller: bool


class Gap(NamedTuple):
    """The number of a group's ranks that no engine reports, and a message for the operator."""

    ranks: int
    message: str


class MissingRanks:
    """The gaps in the rank numbers of a fleet's engines."""

    def __init__(self) -> None:
        self._since: dict[_Group, float] = {}
        self.gaps: dict[_Group, Gap] = {}
        """The gaps that have lasted for ``GRACE_S``."""

    def update(self, engines: Sequence[Endpoint], now: float) -> list[Gap]:
        """Compare the engines' latest rank numbers, and return the gaps that are newly reported."""
        groups: defaultdict[_Group, list[Endpoint]] = defaultdict(list)
        for engine in engines:
            if engine.load.rank_numbers:
                groups[_Group(engine.base_model, engine.is_prefiller)].append(engine)
        # An engine that has never responded may be a missing rank, and has its own fault.
        silent_count = sum(engine.down and not engine.load.rank_numbers for engine in engines)
        found = {group: _gap(members) for group, members in groups.items()}
        self._since = {group: self._since.get(group, now) for group, gap in found.items() if gap.ranks > silent_count}
        reported = self.gaps
        self.gaps = {group: found[group] for group, since in self._since.items() if now - since >= GRACE_S}
        return [gap for group, gap in self.gaps.items() if group not in reported]


def _gap(engines: Sequence[Endpoint]) -> Gap:
    known = {number for engine in engines for number in engine.load.rank_numbers}
    largest = max(engines, key=_rank_count)
    rank_count = _rank_count(largest)
    missing_count = rank_count - len(known)
    first_missing = next(number for number in range(len(known) + 1) if number not in known)
    message = (
        f"engine {largest.url} is one of at least {rank_count} data-parallel ranks, but the router has no engine for"
        f" {missing_count} of them, starting with rank {first_missing}; give it every pod and every rank's port, as in"
        " HOST:8000-8007"
    )
    return Gap(missing_count, message)


def _rank_count(engine: Endpoint) -> int:
    """Return the least number of ranks that an engine's deployment has."""
    return max(engine.load.rank_count, engine.load.rank_numbers[-1] + 1)
