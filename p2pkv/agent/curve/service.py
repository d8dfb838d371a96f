"""Sends this node's sampled lookups to the nodes that simulate, and keeps the curve with which they respond."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from p2pkv.agent.curve.checkpoint_share import CheckpointShare
from p2pkv.agent.curve.members import Members
from p2pkv.agent.curve.sampler import Sampler
from p2pkv.agent.curve.simulator import Simulator
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import GrowingPrompt, StoreBatch
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.query.hybrid_groups import HybridModels, groups_of
from p2pkv.query.kv_groups import needed_range
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout
from p2pkv.wire.causes import CheckpointTotals
from p2pkv.wire.curve import CapacityCurve, Simulate, Simulated

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 2.0
REFRESH_WAIT_S: Final = 0.5
BATCHES_IN_FLIGHT_MAX: Final = 8
GROWING_MAX: Final = 32
"""Number of prompts whose stores are combined, so that a store in many batches is sampled once."""
UNCOUNTED_MAX: Final = 256
UNCOUNTED_DELAY_S: Final = 0.5
"""Minimum delay of a lookup whose tokens do not count. Replayed first, it would make another rank's lookup a hit."""
KEEP_POLLING_S: Final = 150.0
"""Time after a read for which a node without lookups keeps asking for the curve. It spans a scrape interval."""
POLL_INTERVALS: Final = 5
"""Number of batch intervals between two such requests."""
STALE_S: Final = 120.0
WARN_AFTER_BATCHES: Final = 10
"""Number of consecutive lost batches at which the agent warns. A change of membership may lose a few."""
ADVERTISE_TICKS: Final = 5
ADVERTISED_CHANGE: Final = 0.02
"""Interval and minimum relative change for advertising the added GPU pages, because each update reaches every node."""


def _window_bytes(layout: Layout, prompt_tokens: int) -> int:
    """Return the size of a windowed group's blocks at the last block boundary of a prompt."""
    end = prompt_tokens - prompt_tokens % layout.block_tokens
    return len(needed_range(layout, end)) * slot_bytes_for(layout.block_bytes)


class CurveService:
    """This node's part in the capacity curve. Use only on the event loop's thread.

    Args:
        added_hbm_bytes: returns the size of this node's GPU pages that add to its arena when memory is short.
        learns: whether this node runs the eviction policy ``reuse``. Any other policy is simulated as LRU.

    Attributes:
        dropped_lookups: the number of this node's lookups that reached no simulation.
    """

    def __init__(
        self,
        network: PeerNetwork,
        store: DramStore,
        added_hbm_bytes: Callable[[], int],
        checkpoint_totals: Callable[[], CheckpointTotals],
        *,
        learns: bool,
    ) -> None:
        self._network = network
        self._store = store
        self._added_hbm_bytes = added_hbm_bytes
        self._checkpoint_totals = checkpoint_totals
        self._sent_totals = CheckpointTotals()
        self._ticks_since_advertised = ADVERTISE_TICKS
        self._node = int(network.card.node)
        self.members = Members(self._node, store.stats().capacity_bytes)
        self.dropped_lookups = 0
        self._sampler = Sampler()
        self._arena_bytes = store.stats().capacity_bytes
        self._models = HybridModels(store.layouts)
        self._conversations = CheckpointShare()
        self._growing: dict[GrowingPrompt, float] = {}  # the time of each one's latest store
        self._uncounted: dict[bytes, tuple[Layout, bytes, float]] = {}  # by last key: keys and time, oldest first
        self._simulator = Simulator(self._node, self.members, learns=learns)
        self._tasks = Tasks(BATCHES_IN_FLIGHT_MAX)
        self._curve: CapacityCurve | None = None
        self._read_at = self._received_at = -math.inf
        self._ticks_since_batch = self._lost_batches = 0
        network.on(Simulate, lambda link, batch: self._simulator.on_batch(batch))

    def latest(self) -> CapacityCurve | None:
        """Return the cell's curve, or None if it had no recent lookups or no simulating node has responded."""
        self._read_at = time.monotonic()
        return self._curve if self._read_at - self._received_at < STALE_S else None

    async def refreshed(self) -> CapacityCurve | None:
        """Ask for the curve, wait briefly for the response, and return :meth:`latest`."""
        if not self._tasks:
            self._send()
        await self._tasks.wait(REFRESH_WAIT_S)
        return self.latest()

    def on_lookup(self, prompt: Chain, start: int, *, counts: bool = True) -> None:
        """Sample a prompt of which the engine has the first ``start`` blocks itself.

        If its tokens do not count, it still takes memory, because each rank may have blocks of its own.
        """
        self._add_conversation(prompt)
        if counts:
            self._sample(prompt, start, time.monotonic())
        elif (layout := self._simulated_layout(prompt)) is not None:
            self._uncounted.setdefault(prompt.keys[-KEY_BYTES:], (layout, prompt.keys, time.monotonic()))
            self._sample_uncounted()

    def on_store(self, batch: StoreBatch) -> None:
        """Note a store that continues a prompt. Some engines stop a lookup at its first miss, and store the rest."""
        self._growing[batch.prompt] = time.monotonic()
        if len(self._growing) >= GROWING_MAX:
            self._sample_stores()

    def tick(self) -> None:
        """Send a batch if one is due, and advance this node's simulation. Call once a second."""
        self._advertise_hbm()
        self._sample_stores()
        self._sample_uncounted()
        self._ticks_since_batch += 1
        intervals = self._ticks_since_batch // self.members.size.interval_s
        polls = intervals >= POLL_INTERVALS and time.monotonic() - self._read_at < KEEP_POLLING_S
        if polls or (intervals and not self._sampler.empty):
            self._send()
        self._simulator.tick()

    async def stop(self) -> None:
        """Cancel the batches in flight, and stop simulating."""
        await self._tasks.stop()
        await self._simulator.stop()

    def _advertise_hbm(self) -> None:
        self._ticks_since_advertised += 1
        if self._ticks_since_advertised < ADVERTISE_TICKS:
            return
        card = self._network.card
        added_bytes = self._added_hbm_bytes()
        if math.isclose(added_bytes, card.added_hbm_bytes, rel_tol=ADVERTISED_CHANGE):
            return
        self._ticks_since_advertised = 0
        self.members.set_own_hbm(added_bytes)
        self._network.set_card(msgspec.structs.replace(card, added_hbm_bytes=added_bytes))

    def _sample_stores(self) -> None:
        while self._growing:
            prompt, at = self._growing.popitem()
            self._sample(prompt.joined(), None, at)

    def _sample_uncounted(self) -> None:
        now = time.monotonic()
        while self._uncounted:
            name, (layout, keys, at) = next(iter(self._uncounted.items()))
            if now < at + UNCOUNTED_DELAY_S and len(self._uncounted) <= UNCOUNTED_MAX:
                return
            del self._uncounted[name]
            self._sampler.add_use(layout, keys, self.members.size.stride_bytes, min(now, at + UNCOUNTED_DELAY_S))
            if self._sampler.full:
                self._send()

    def _simulated_layout(self, prompt: Chain) -> Layout | None:
        layout = self._store.layout(prompt.namespace)
        # A windowed group's lookup names candidates, few of which are ever stored.
        return None if layout is None or layout.window_tokens or prompt.first else layout

    def _sample(self, prompt: Chain, start: int | None, at: float) -> None:
        if (layout := self._simulated_layout(prompt)) is not None:
            self._sampler.add(layout, prompt.keys, start, self.members.size.stride_bytes, at)
            if self._sampler.full:
                self._send()

    def _checkpoint_share(self) -> float:
        """Return the share of memory that the simulated blocks cannot use."""
        layouts = self._store.layouts()
        windowed = [each for each in layouts if each.window_tokens]
        if not windowed:
            return 0.0
        # Models without full attention are not simulated at all, so they keep what they have stored.
        omitted = [each for each in windowed if groups_of(each, layouts)[0].window_tokens]
        stored = sum(self._store.count(each.namespace) * slot_bytes_for(each.block_bytes) for each in omitted)
        omitted_share = stored / max(1, stored, self._store.stats().live_bytes)
        return 1 - (1 - omitted_share) * (1 - self._conversations.share)

    def _add_conversation(self, prompt: Chain) -> None:
        layout = self._simulated_layout(prompt)
        if layout is None or not any(each.window_tokens for each in self._store.layouts()):
            return
        tokens = len(prompt) * layout.block_tokens
        windowed = [each for each in self._models.groups(prompt.namespace) if each.window_tokens]
        checkpoint_bytes = sum(_window_bytes(each, tokens) for each in windowed)
        memory_bytes = self._arena_bytes + self._network.card.added_hbm_bytes
        self._conversations.add(prompt.keys, slot_bytes_for(layout.block_bytes), checkpoint_bytes, memory_bytes)

    def _take_batch(self) -> Simulate:
        batch = self._sampler.take(time.monotonic(), self._checkpoint_share())
        if not batch.lookups:  # a simulation ignores such a batch
            return batch
        totals = self._checkpoint_totals()
        added = totals.since(self._sent_totals)
        self._sent_totals = totals
        return msgspec.structs.replace(
            batch, prompt_tokens=added.prompt_tokens, no_checkpoint_tokens=added.no_checkpoint_tokens
        )

    def _send(self) -> None:
        self._ticks_since_batch = 0
        batch = self._take_batch()
        nodes = self.members.simulators
        responses = [self._simulator.on_batch(batch)] if self._node in nodes else []
        if (peers := [node for node in nodes if node != self._node]) and not self._tasks.full:
            self._tasks.start(self._send_to(peers, batch, responses), "p2pkv-curve-batch")
        else:
            self._on_responses(batch, responses)

    async def _send_to(self, peers: Sequence[int], batch: Simulate, responses: list[Simulated]) -> None:
        async def call(node: int) -> None:
            try:
                responses.append(await self._network.call(node, batch, Simulated, TIMEOUT_S))
            except P2PKVError as error:
                log.debug("cannot send sampled lookups to %s: %s", self._network.label(node), error)

        await (asyncio.gather(*map(call, peers)) if len(peers) > 1 else call(peers[0]))
        self._on_responses(batch, responses)

    def _on_responses(self, batch: Simulate, responses: Sequence[Simulated]) -> None:
        if responses:
            self._curve = max(responses, key=lambda response: response.age_s).curve
            self._received_at = time.monotonic()
        if not batch.lookups:
            return
        if any(response.accepted for response in responses):
            self._lost_batches = 0
            return
        self.dropped_lookups += sum(count for _, count, *_ in batch.lookups)
        self._lost_batches += 1
        if self._lost_batches == WARN_AFTER_BATCHES:
            log.warning(
                "the capacity curve omits this node's lookups: the simulating nodes (%s) %s",
                ", ".join(map(self._network.label, self.members.simulators)),
                "are overloaded or see other members" if responses else "do not respond",
            )
