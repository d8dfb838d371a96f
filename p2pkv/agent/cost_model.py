"""Decides whether pulling beats computing, from this node's index and estimates, without network I/O.

* Before a load, :meth:`CostModel.plan` decides how much of a prompt to pull. Each prompt is compared with its own
  prefill, regardless of other pulls: prompts that wait for each other's blocks would wait for each other's prefills,
  too.
* During a load, :class:`Race` gives the first missing block a deadline. The block may take 1.5 times as long as
  planned, or lag behind the prefill that it replaces by 5 % of that prefill, which bounds the cost of a wrong estimate.
* After a refusal, :meth:`CostModel.refuse` has a stale or unmeasured source probed in the background. Otherwise a
  source that is estimated too low would never be used, and so never measured.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import accumulate, groupby, takewhile
from typing import Final

from p2pkv.transport.peers import Peers
from p2pkv.transport.plan import Estimate, Limit, Plan, Prefill, Source, plan
from p2pkv.transport.schedule import PIECE_S

LAG_SHARE: Final = 0.05
LATE_FACTOR: Final = 1.5
LATE_S: Final = 0.005
TRY_AGAIN_S: Final = 15.0
TRIED_MAX: Final = 8_192
PROBE_S: Final = 0.2
"""A probe pulls what the source is expected to deliver in this time, and no more than the engine computes in it. A
single block would measure one stream or one disk read, which is slower than a GPU's prefill even if the source is
not."""
PROBE_SHARE: Final = 0.1
"""Probes of all sources together take at most this share of the time."""
PREPARE_MAX: Final = 8
"""Sources of one plan that are connected to ahead."""


def race_s(planned: Plan, blocks: int, prefill: Prefill) -> list[float]:
    """Return each block's deadline, in seconds from now, for a load that runs alone.

    The blocks of one request to a source travel on parallel streams, so any of them may arrive with the last.
    """
    last_s = LATE_FACTOR * planned.pull_s + LATE_S
    late_s = [LATE_FACTOR * (end_s + PIECE_S) + LATE_S for end_s in planned.ends_s if end_s + PIECE_S < planned.pull_s]
    late_s += [last_s] * (blocks - len(late_s))
    block_s, more_s, _ = prefill
    computed_s = accumulate((block_s + n * more_s for n in range(blocks)), initial=LAG_SHARE * prefill.of(0, blocks))
    return [late if late > computed else computed for late, computed in zip(late_s, computed_s, strict=False)]


class Race:
    """All loads of one engine against what computing them would take it.

    A load has its own time (:func:`race_s`), the time that computing what has come for the others meanwhile would have
    taken, and the others' share of the lag. So a crowd that gets its blocks faster than the engine computes them loses
    nobody, and one whose source stands still costs a twentieth of its prefills, as a single load does.
    """

    def __init__(self) -> None:
        self.open_s = 0.0
        """What computing all that is being loaded would take."""
        self.came_s = 0.0
        """What computing all that has come would have taken."""


class Runner:
    """One load in the :class:`Race` of its engine, until it leaves.

    Args:
        own_s: by block, see :func:`race_s`.
    """

    def __init__(self, race: Race, own_s: Sequence[float], prefill: Prefill, now: float) -> None:
        self._race = race
        self._own_s = own_s
        self._prefill = prefill
        self._whole_s = prefill.of(0, len(own_s))
        self._begun = now
        self._others_before_s = race.came_s
        race.open_s += self._whole_s

    def leave(self) -> None:
        """The load is over."""
        self._race.open_s -= self._whole_s

    def came(self, position: int) -> None:
        """This block is here."""
        block_s = self._prefill.of(position, position + 1)
        self._race.came_s += block_s
        self._others_before_s += block_s  # it is none of the others'

    def until(self, position: int) -> float:
        """When this block, the first that is missing, is given up, as it looks now."""
        others_s = self._race.came_s - self._others_before_s + LAG_SHARE * (self._race.open_s - self._whole_s)
        return self._begun + self._own_s[position] + others_s


class CostModel:
    """See the module's docstring. On the event loop's thread.

    Args:
        try_one: pulls one block (namespace, hash) in the background.
        prepare: connects to a node in the background, if we are not.
    """

    def __init__(
        self,
        peers: Peers,
        *,
        link_bytes_per_s: float,
        salt: int,
        try_one: Callable[[int, bytes], None],
        prepare: Callable[[int], None] = lambda node: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._peers = peers
        self._link_bytes_per_s = link_bytes_per_s
        self._salt = salt
        self._try_one = try_one
        self._prepare = prepare
        self._clock = clock
        self._tried: OrderedDict[Source, float] = OrderedDict()
        self._next_probe_at = float("-inf")
        self.refused_blocks = 0
        """Blocks that a peer has and that were not worth pulling."""

    def estimate(self, source: Source) -> Estimate:
        """Return the estimate of a source for one prompt, ignoring this node's other pulls."""
        return self._peers.estimate(source, behind_ours=False)

    def plan(
        self, sources: Sequence[Sequence[Source]], *, block_bytes: int, prefill: Prefill | None, deadline_s: float
    ) -> Plan:
        """From whom each block of a chain would come, and how far that pays; peers that do not answer are left out."""
        usable = self._peers.usable
        lists = {id(each): each for each in sources}  # most blocks of a chain share one
        left = {key: [s for s in each if s.node == 0 or usable(s.node)] for key, each in lists.items()}
        return plan(
            [left[id(each)] for each in sources],
            self.estimate,
            block_bytes=max(1, block_bytes),
            deadline_s=deadline_s,
            prefill=prefill,
            link_bytes_per_s=self._link_bytes_per_s,
            salt=self._salt,
        )

    def promise(self, planned: Plan) -> None:
        """An engine is told that so much will be pulled, and is about to ask for it."""
        for run in planned.runs[:PREPARE_MAX]:
            if run.source.is_peer:
                self._prepare(run.source.node)

    def refuse(
        self,
        planned: Plan,
        namespace: int,
        hashes: Sequence[bytes],
        sources: Sequence[Sequence[Source]],
        *,
        block_bytes: int,
    ) -> Sequence[bytes]:
        """Count the blocks that are computed although a source has them, and probe that source if it is due.

        A probe of one block is started here. Returns the hashes of a longer one, which the caller pulls in the
        background.
        """
        if planned.limit is not Limit.RECOMPUTE:
            return ()
        first, rest = planned.stop, sources[planned.stop :]
        self.refused_blocks += sum(len(list(same)) for each, same in groupby(rest) if any(s.node for s in each))
        usable = [source for source in rest[0] if self._peers.usable(source.node)]
        best = max(usable, key=lambda source: self.estimate(source).bytes_per_s, default=None)
        if best is None or any(run.source == best for run in planned.runs) or not self._is_due(best):
            return ()
        pull_block_s = block_bytes / self.estimate(best).bytes_per_s
        most = max(1, int(PROBE_S / max(pull_block_s, planned.rest_s / len(rest))))
        blocks = len(list(takewhile(lambda each: best in each, rest[:most])))
        self._next_probe_at = self._clock() + min(TRY_AGAIN_S, blocks * pull_block_s / PROBE_SHARE)
        if blocks > 1:
            return hashes[first : first + blocks]
        self._try_one(namespace, hashes[first])
        return ()

    def _is_due(self, source: Source) -> bool:
        """Return whether the source may be probed now, and if so record that it is."""
        now = self._clock()
        if now < self._next_probe_at or self._peers.age_s(source) < TRY_AGAIN_S:
            return False
        if now - self._tried.get(source, -TRY_AGAIN_S) < TRY_AGAIN_S:
            return False
        self._tried[source] = now
        self._tried.move_to_end(source)
        if len(self._tried) > TRIED_MAX:
            self._tried.popitem(last=False)
        return True
