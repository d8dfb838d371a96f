"""Runs the cell's simulation on a background thread, while this node is one of those that simulate."""

from __future__ import annotations

import asyncio
import logging
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from p2pkv.agent.curve.members import Members
from p2pkv.agent.curve.simulation import Simulation
from p2pkv.wire.curve import CapacityCurve, Simulate, Simulated

log = logging.getLogger(__name__)

LATE_S: Final = 0.5
"""Time by which a batch may be late and still be replayed in order with those of the other nodes."""
STEP_S: Final = 0.8
"""Maximum duration of the replay that each tick starts."""
STEP_LOOKUPS_MIN: Final = 32
SKIPPED_TICKS_MAX: Final = 2
"""Fewer lookups wait for up to this many ticks, because starting a step costs as much as replaying a few."""


class Simulator:
    """Accepts the cell's batches, and responds with the latest curve. Use only on the event loop's thread."""

    def __init__(self, node: int, members: Members, *, learns: bool) -> None:
        self._node = node
        self._members = members
        self._learns = learns
        self._thread = ThreadPoolExecutor(1, "p2pkv-curve")
        self._simulation: Simulation | None = None
        self._step: Future[CapacityCurve | None] | None = None
        self._curve: CapacityCurve | None = None
        self._new_lookups = self._skips_left = 0

    def on_batch(self, batch: Simulate) -> Simulated:
        """Queue a node's lookups. The first ones start the simulation."""
        now = time.monotonic()
        if self._simulation is None:
            if not batch.lookups or self._node not in self._members.simulators:
                return Simulated(False, 0.0, None)
            self._simulation = Simulation(self._members.size, now, learns=self._learns)
        self._collect()
        accepted = not batch.lookups or self._simulation.add(batch, now)
        self._new_lookups += len(batch.lookups)
        return Simulated(accepted, now - self._simulation.started_at, self._curve)

    def tick(self) -> None:
        """Replay the lookups up to the time for which all nodes' batches are due."""
        if (simulation := self._simulation) is None:
            return
        cell = self._members.size
        if self._node not in self._members.simulators or not simulation.suits(cell):
            log.info("discarding this node's simulation for the capacity curve, because the cell has changed")
            self._thread.submit(simulation.close)
            self._simulation = self._step = self._curve = None
            return
        self._collect()
        if self._curve is not None and self._skips_left and self._new_lookups < STEP_LOOKUPS_MIN:
            self._skips_left -= 1
        elif self._step is None:
            self._new_lookups, self._skips_left = 0, SKIPPED_TICKS_MAX
            delay_s = cell.interval_s + LATE_S if cell.nodes > 1 else 0
            self._step = self._thread.submit(simulation.advance, time.monotonic() - delay_s, cell, STEP_S)

    def _collect(self) -> None:
        if (step := self._step) is not None and step.done():
            self._step = self._curve = None
            self._curve = step.result()

    async def stop(self) -> None:
        """Wait for the running step, and end the thread."""
        if self._step is not None:
            await asyncio.wait([asyncio.wrap_future(self._step)])
        self._thread.shutdown(wait=False)
