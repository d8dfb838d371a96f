"""Decides whether fetching KV blocks is faster than recomputing them, using only the local block index and throughput
estimates.

* Before a KV load, :meth:`CostModel.blocks_to_load` decides how much of a prompt to fetch by comparing the fetch time
  with the prefill time. The comparison ignores the same engine's other loads, because those prompts would also have to
  queue for prefill. It counts the loads of the node's other engines, which prefill in parallel but share the link.
* During a KV load, the first missing block has a deadline (:class:`EngineDeadlines`). If the block misses the deadline,
  the engine recomputes the missing blocks, which bounds the cost of a wrong estimate. The deadline is the later of two
  times. The first is about 1.5 times the block's planned arrival time. The second is the time to prefill all earlier
  blocks, plus 5 % of the time to prefill the whole load.
* After a decision to recompute, :meth:`CostModel.record_recompute` measures the source's throughput in the background
  if the estimate is stale or missing. Without this measurement, a source whose throughput is underestimated would never
  be used, so its estimate would never be corrected.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from itertools import takewhile
from typing import Final

from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.link_loads import LinkLoads
from p2pkv.fetch.plan import IN_SHARED, Estimate, Plan, PlanLimit, Prefill, Source, SourceRuns, plan
from p2pkv.fetch.utilization import PrefillUtilization
from p2pkv.fetch.window import BATCH_S
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.ranges import Ranges
from p2pkv.types import Tier

LAG_SHARE: Final = 0.05
LATE_FACTOR: Final = 1.5
LATE_S: Final = 0.005
PROBE_INTERVAL_S: Final = 15.0
PROBED_SOURCES_MAX: Final = 8_192
PROBE_S: Final = 0.2
"""Target duration in seconds of a background transfer that measures a source's throughput.

The transfer fetches as many blocks as the source should deliver in this time, but no more than the engine could prefill
in this time. Fetching a single block would measure only one stream or disk read, which can be slower than GPU prefill
even if the source's total throughput is higher.
"""
SHARED_PROBE_S: Final = 2.0
"""The same for shared storage, where a shorter read would end before its window has grown."""
PROBE_SHARE: Final = 0.1
"""Maximum fraction of wall-clock time that is spent on throughput probes, across all sources."""
GPU_BOUND_UTILIZATION: Final = 0.5
"""Fraction of time spent on prefill above which an engine loads however busy the link is. Its prompts then queue for
the GPU, so that recomputing only moves the wait.
"""
PREPARE_MAX: Final = 8
"""Maximum number of peers to connect to in advance of a planned KV load."""


class EngineDeadlines:
    """State shared by an engine's concurrent KV loads, used to extend the deadlines after which a load falls back to
    recomputation.

    Each load starts with deadlines that assume no other load is running (see :class:`LoadDeadlines`). Two amounts
    are added to those deadlines:

    * The prefill time of the blocks that other loads have received since this load started.
    * 5 % of the total prefill time of the other running loads.

    Because of the first amount, a burst of loads does not time out while blocks arrive faster than the engine could
    prefill them. If a source stalls, no blocks arrive, so the loads fall back to recomputation after about 5 % of their
    combined prefill time.
    """

    def __init__(self) -> None:
        self.open_s = 0.0
        """Total time in seconds that the engine would need to prefill the blocks of all its running KV loads."""
        self.received_s = 0.0
        """Total time in seconds that the engine would have needed to prefill all blocks that its KV loads have received
        so far.
        """


class LoadDeadlines:
    """The per-block deadlines after which one running KV load falls back to recomputation, adjusted for the engine's
    other loads.

    The blocks of one request are transferred over parallel streams and can arrive in any order. Each deadline therefore
    assumes that the block is the last of its request to arrive.
    """

    def __init__(self, race: EngineDeadlines, planned: Plan, blocks: int, prefill: Prefill, now: float) -> None:
        self._race = race
        self._planned = planned
        self._prefill = prefill
        self._whole_s = prefill.of(0, blocks)
        self._started_at = now
        self._others_before_s = race.received_s
        race.open_s += self._whole_s

    def leave(self) -> None:
        """Unregister a finished load, so that its prefill time no longer counts toward the total of the engine's
        running loads.
        """
        self._race.open_s -= self._whole_s

    def on_received(self, positions: Ranges) -> None:
        """Extend the deadlines of the engine's other running loads by the prefill time of received blocks."""
        prefill_s = sum(self._prefill.of(run.start, run.stop) for run in positions.runs)
        self._race.received_s += prefill_s
        self._others_before_s += prefill_s  # a load's own blocks do not extend its deadlines

    def until(self, position: int) -> float:
        """Return the monotonic time at which the load should stop waiting for the block at ``position`` and fall back
        to recomputation. ``position`` is the load's first missing block.
        """
        others_s = self._race.received_s - self._others_before_s + LAG_SHARE * (self._race.open_s - self._whole_s)
        late_s = LATE_FACTOR * min(self._planned.arrival_s(position) + BATCH_S, self._planned.pull_s) + LATE_S
        computed_s = self._prefill.of(0, position) + LAG_SHARE * self._whole_s
        return self._started_at + max(late_s, computed_s) + others_s


class CostModel:
    """Chooses between fetching and recomputing KV blocks, and re-measures sources that appear too slow to use. Runs on
    the event loop thread.

    Args:
        probe: callback that fetches blocks in the background.
        prepare: callback that connects to the given node in the background, unless a connection already exists.
    """

    def __init__(
        self,
        peers: PeerHealth,
        *,
        link_bytes_per_s: float,
        salt: int,
        probe: Callable[[Chain], None],
        prepare: Callable[[int], None] = lambda node: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._peers = peers
        self.link_bytes_per_s = link_bytes_per_s
        self._salt = salt
        self._probe = probe
        self._prepare = prepare
        self._clock = clock
        self._probed_at: OrderedDict[Source, float] = OrderedDict()
        self._next_probe_at = float("-inf")
        self._link_loads = LinkLoads()
        self._utilization = PrefillUtilization()
        self.recomputed_blocks = 0
        """Number of KV blocks that were available from a remote source but were not fetched, because recomputing them
        was faster.
        """

    def estimate(self, source: Source) -> Estimate:
        """Return a source's estimated latency and throughput, excluding the queueing delay from this node's own
        in-flight requests.
        """
        return self._peers.estimate(source, include_own_pulls=False)

    def plan(self, sources: SourceRuns, *, block_bytes: int, prefill: Prefill | None, deadline_s: float) -> Plan:
        """Plan the fetch of a prompt's consecutive KV blocks, using only sources whose circuit breaker is closed."""
        usable = cache(self._peers.usable)
        return plan(
            [(run, [each for each in holders if each.node == 0 or usable(each.node)]) for run, holders in sources],
            self.estimate,
            block_bytes=max(1, block_bytes),
            deadline_s=deadline_s,
            prefill=prefill,
            link_bytes_per_s=self.link_bytes_per_s,
            salt=self._salt,
        )

    def blocks_to_load(
        self, engine: int, chain: Chain, sources: SourceRuns, *, block_bytes: int, prefill: Prefill, counted: bool
    ) -> int:
        """Return how many leading blocks of a lookup are faster to load than to recompute, and connect to their
        holders. If ``counted`` is false, the statistics omit the lookup.
        """
        planned = self.plan(sources, block_bytes=block_bytes, prefill=prefill, deadline_s=math.inf)
        only_remote = Ranges.join(run for run, holders in sources if all(each.node for each in holders))
        over_link = only_remote & Ranges.span(0, planned.stop)
        if over_link and self.link_bytes_per_s < math.inf:
            self._link_loads.advance(self.link_bytes_per_s, self._clock())
            new_keys = self._link_loads.not_in_flight(over_link.pick_bytes(chain.keys, KEY_BYTES))
            new_bytes = len(new_keys) // KEY_BYTES * block_bytes
            prefill_s = prefill.of(over_link.start, planned.stop)
            if self._is_link_too_busy(engine, new_bytes, prefill_s, prefill.weight):
                if counted:
                    self._count_recomputed(sources, over_link.start)
                return over_link.start
            link_share = self._link_share(planned, len(over_link) * block_bytes)
            self._link_loads.expect(engine, new_keys, block_bytes, link_share)
        self.preconnect(planned)
        self.record_recompute(planned, chain, sources, block_bytes=block_bytes, counted=counted)
        return planned.stop

    def record_read(self, chain: Chain, positions: Ranges) -> None:
        """Record that an engine begins to read blocks that the arena lacks. The load that a lookup has planned for them
        competes for the link from now on.
        """
        if self.link_bytes_per_s < math.inf:
            self._link_loads.advance(self.link_bytes_per_s, self._clock())
            self._link_loads.start(positions.pick_bytes(chain.keys, KEY_BYTES))

    def _link_share(self, planned: Plan, size_bytes: int) -> float:
        """Return the fraction of the link that a load's sources can fill.

        If a peer's memory seems slow, the likely cause is the busy link itself. Only storage counts as slower.
        """
        link_s = size_bytes / self.link_bytes_per_s
        reads_storage = any(run.source.tier > Tier.DRAM for run in planned.runs)
        return link_s / planned.pull_s if reads_storage and planned.pull_s > link_s else 1.0

    def _is_link_too_busy(self, engine: int, size_bytes: int, prefill_s: float, weight: int) -> bool:
        """Return whether other engines' loads make a load more expensive than its prefill."""
        competing_bytes = self._link_loads.competing_bytes(engine, size_bytes)
        if not competing_bytes or self._utilization.of(engine, self._clock()) > GPU_BOUND_UTILIZATION:
            return False
        # The load delays the others by as much as they delay it.
        load_cost_s = (size_bytes + 2 * competing_bytes) / self.link_bytes_per_s
        return load_cost_s > weight * prefill_s

    def record_prefill(self, engine: int, prefill_s: float) -> None:
        """Record the time that an engine needs to compute the blocks of a lookup that it will not load."""
        self._utilization.add(engine, prefill_s, self._clock())

    def preconnect(self, planned: Plan) -> None:
        """Open connections to the peers in a fetch plan ahead of time, because the engine is about to load KV blocks
        from those peers.
        """
        for run in planned.runs[:PREPARE_MAX]:
            if run.source.is_peer:
                self._prepare(run.source.node)

    def record_recompute(
        self, planned: Plan, chain: Chain, sources: SourceRuns, *, block_bytes: int, counted: bool = True
    ) -> None:
        """Record that available KV blocks will be recomputed instead of fetched, and re-measure their fastest source in
        the background if its throughput estimate is stale.

        A lookup that is not ``counted`` also starts that probe, because a host that only loads sends no others.
        """
        if planned.limit is not PlanLimit.RECOMPUTE:
            return
        first = planned.stop
        if counted:
            self._count_recomputed(sources, first)
        rest = [(run.stop - max(first, run.start), holders) for run, holders in sources if run.stop > first]
        usable = [source for source in rest[0][1] if self._peers.usable(source.node)]
        best = max(usable, key=lambda source: self.estimate(source).bytes_per_s, default=None)
        if best is None or any(run.source == best for run in planned.runs) or not self._is_due(best):
            return
        pull_block_s = block_bytes / self.estimate(best).bytes_per_s
        prefill_block_s = planned.rest_s / (len(chain) - first)
        probe_s = SHARED_PROBE_S if best == IN_SHARED else PROBE_S
        blocks_max = max(1, int(probe_s / max(pull_block_s, prefill_block_s)))
        blocks = min(blocks_max, sum(count for count, _ in takewhile(lambda each: best in each[1], rest)))
        self._next_probe_at = self._clock() + min(PROBE_INTERVAL_S, blocks * pull_block_s / PROBE_SHARE)
        self._probe(chain[first : first + blocks])

    def _count_recomputed(self, sources: SourceRuns, first: int) -> None:
        """Count the blocks from position ``first`` on that a remote source holds."""
        remote = Ranges.join(run for run, holders in sources if any(each.node for each in holders))
        self.recomputed_blocks += len(remote - Ranges.span(0, first))

    def _is_due(self, source: Source) -> bool:
        """Return whether a new throughput measurement of the source is due. If it is, record the current time as the
        source's last probe time.
        """
        now = self._clock()
        if now < self._next_probe_at or self._peers.age_s(source) < PROBE_INTERVAL_S:
            return False
        if now - self._probed_at.get(source, -PROBE_INTERVAL_S) < PROBE_INTERVAL_S:
            return False
        self._probed_at[source] = now
        self._probed_at.move_to_end(source)
        if len(self._probed_at) > PROBED_SOURCES_MAX:
            self._probed_at.popitem(last=False)
        return True
