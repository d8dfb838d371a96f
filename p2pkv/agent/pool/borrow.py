"""Borrowing: a node that reads a prompt from its home keeps only a spare copy, and hands the prompt's new blocks over.

A block counts as borrowed only after the home has confirmed that it owns the block.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Final

from p2pkv.agent.placement import Borrow, Placement, PoolPlacement, Reason
from p2pkv.agent.pool.claims import Claims
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.errors import P2PKVError
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.hashing import index_keys, pack_keys, unpack_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.query.hybrid_groups import is_checkpoint_pool
from p2pkv.ranges import Ranges
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import ARRIVAL_TIMEOUT_S
from p2pkv.store.eviction.policy import Key
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.pool import Keep, Kept

ANSWER_WAIT_S: Final = 0.1
"""Time in seconds for which a save from GPU pages waits to learn whether a peer keeps its blocks."""
LOANS_MAX: Final = 1_024
LOAN_BLOCKS_MAX: Final = 1 << 19
"""Maximum number of blocks in all open loans. Beyond either limit, the oldest loan is closed."""
WINDOW_FRACTION: Final = 1 / 32
"""Fraction of the arena that a read of a borrowed prompt fills at a time. Later blocks evict earlier ones."""
WINDOW_BYTES_MAX: Final = 2 << 30
"""Keeps eight links of 400 Gb/s busy for 5 ms, while earlier blocks are verified. More would only displace more."""
WINDOW_BLOCKS_MIN: Final = 16

Spawn = Callable[[Coroutine[None, None, None]], None]


@dataclass(eq=False)
class _Loan:
    """A prompt that an engine has looked up and that another node is asked to keep."""

    prompt: Chain
    expires_at: float
    home: int | None = None
    lacking: KeyMap[bool] = field(default_factory=KeyMap)  # blocks that the home did not own when it responded
    delivered: KeyMap[bool] = field(default_factory=KeyMap)  # before the home responded
    to_return: Ranges = field(default_factory=Ranges)
    returning: bool = False
    asking: asyncio.Future[None] | None = None  # while the holders are asked

    def at_home(self, blocks: Chain) -> Ranges:
        """Return the indices of those of the prompt's blocks that the home has confirmed."""
        return Ranges() if self.home is None else Ranges.where(self.lacking.has(blocks.keys), 0)


class Borrower:
    """Passes each lookup to its prompt's home, and follows the loans. Runs on the event loop thread."""

    def __init__(
        self,
        store: DramStore,
        placement: Placement,
        rules: PoolPlacement,
        peers: Peers,
        mover: Mover,
        stats: PoolStats,
        spawn: Spawn,
        claims: Claims,
    ) -> None:
        self._claims = claims
        self._homes = rules.homes
        self._store = store
        self._eviction = placement.eviction
        self._copies = placement.copies
        self._peers = peers
        self._mover = mover
        self._stats = stats
        self._spawn = spawn
        self._open: dict[_Loan, None] = {}  # oldest first
        self._open_blocks = 0
        self._loan_of: KeyMap[_Loan] = KeyMap()

    @property
    def active(self) -> bool:
        """Whether any recently looked-up prompt is borrowed."""
        return bool(self._loan_of)

    def place(self, chain: Chain) -> None:
        """Pass a lookup to the local eviction policy, or to the home of its prompt."""
        namespace = chain.namespace
        advisor = self._eviction.pooled(namespace)
        if advisor is None or len(chain) > KEYS_MAX:
            self._eviction.on_lookup(chain)
            return
        choice = self._homes.choose(advisor, chain, self._eviction.clock())
        if isinstance(choice, Borrow):
            self._borrow(chain, choice)
            return
        self._keep(chain)
        if choice.claim_from:
            self._claims.after_load(chain[: choice.cached], choice.claim_from)
        if choice.protection is not None:
            self._spawn(self._peers.protect(choice.protection))

    def _borrow(self, chain: Chain, choice: Borrow) -> None:
        self._eviction.on_lookup(chain[: choice.hot])
        loan = _Loan(chain, self._eviction.clock() + ARRIVAL_TIMEOUT_S)
        loan.asking = asyncio.get_running_loop().create_future()
        self._open_loan(loan)
        self._spawn(self._find_home(loan, choice.depth_min, choice.homes))

    def on_given_up(self, home: int, blocks: Chain, lacking: Ranges) -> None:
        """Treat blocks that a peer has taken over as borrowed, also for requests that have looked them up already.

        The peer has yet to receive those at the indices ``lacking``, which follow when an engine has stored them.
        """
        loan = _Loan(blocks, self._eviction.clock() + ARRIVAL_TIMEOUT_S, home, to_return=lacking)
        loan.lacking.assign(blocks.pick(lacking).keys, True)
        self._open_loan(loan)
        self.mark_spare(blocks.pick(loan.at_home(blocks)))
        self._start_returning(loan)

    def on_store(self, batch: StoreBatch) -> None:
        """Pass a store that continues a prompt to the local policy, unless the prompt is borrowed."""
        if is_checkpoint_pool(self._store.layout(batch.blocks.namespace)):
            return
        if batch.blocks.predecessor is None or self._loan_of.get(batch.blocks.predecessor) is None:
            self._eviction.on_store(batch)

    def window(self, namespace: int, last: bytes) -> int | None:
        """Return how many blocks a read that ends with the block ``last`` should fetch at a time, or None for all."""
        if not self._loan_of or self._loan_of.get(unpack_keys(index_keys(namespace, [last]))[0]) is None:
            return None
        live, free, _ = self._store.core.room(namespace)
        most = WINDOW_BYTES_MAX // max(1, self._store.block_bytes(namespace))
        return max(WINDOW_BLOCKS_MIN, min(most, int(WINDOW_FRACTION * (live + free))))

    async def not_at_home(self, namespace: int, hashes: Sequence[bytes]) -> Sequence[bytes]:
        """Return the blocks without those that a peer has promised to keep, and that this node need not store."""
        if not self._loan_of or (advisor := self._eviction.pooled(namespace)) is None:
            return hashes
        blocks, at_home = Chain.of(namespace, hashes), Ranges()
        if asking := {loan.asking for _, loan in self._loan_of.runs(blocks.keys) if loan and loan.asking}:
            await asyncio.wait(asking, timeout=ANSWER_WAIT_S)
        for run, loan in self._loan_of.runs(blocks.keys):
            if loan is not None:
                at_home |= loan.at_home(blocks[run.start : run.stop]).shift(run.start)
        if not at_home:
            return hashes
        return ((Ranges.span(0, len(hashes)) - at_home) | Ranges.where(advisor.tracks(blocks))).pick(hashes)

    def on_delivered(self, blocks: Chain) -> None:
        """Mark blocks that an engine has read as borrowed, if their home has confirmed them."""
        spare = Ranges()
        for run, loan in self._loan_of.runs(blocks.keys):
            if loan is not None:
                part = blocks[run.start : run.stop]
                if loan.home is None:
                    loan.delivered.assign(part.keys, True)
                spare |= loan.at_home(part).shift(run.start)
        self.mark_spare(blocks.pick(spare))

    def on_blocks_stored(self, keys: Sequence[Key]) -> None:
        """Hand newly stored blocks of borrowed prompts to their homes."""
        if self._loan_of:
            packed = unpack_keys(pack_keys(keys))
            for run, loan in self._loan_of.runs(packed):
                if loan is not None and loan.to_return and 1 in loan.lacking.has(packed[run.start : run.stop]):
                    self._start_returning(loan)

    def expire(self) -> None:
        """Close the loans whose blocks are no longer expected, and the oldest loans beyond the limits."""
        now = self._eviction.clock()
        while self._open:
            loan = next(iter(self._open))
            if loan.expires_at > now and len(self._open) <= LOANS_MAX and self._open_blocks <= LOAN_BLOCKS_MAX:
                return
            self._close(loan)

    def on_home_lost(self, node: int) -> None:
        """Stop relying on a node."""
        self.close_loans(node)
        self._copies.on_peer_lost()

    def close_loans(self, node: int) -> None:
        """Stop handing new blocks to a node."""
        for loan in [loan for loan in self._open if loan.home == node]:
            loan.to_return = Ranges()
            self._close(loan)

    def _keep(self, chain: Chain) -> None:
        """Make this node the home of a prompt."""
        self._loan_of.discard(chain.keys)
        self._eviction.on_lookup(chain)

    def _open_loan(self, loan: _Loan) -> None:
        self._open[loan] = None
        self._open_blocks += len(loan.prompt)
        self._loan_of.assign(loan.prompt.keys, loan)
        self.expire()

    def _close(self, loan: _Loan) -> None:
        if loan in self._open:
            del self._open[loan]
            self._open_blocks -= len(loan.prompt)
            self._loan_of.discard(loan.prompt.keys, loan)

    async def _find_home(self, loan: _Loan, depth_min: int, homes: Sequence[int]) -> None:
        chain = loan.prompt
        keep = Keep(chain.namespace, list(chain.hashes), depth_min)
        for node in homes:
            try:
                response = await self._peers.request(node, keep)
            except P2PKVError:
                self._stats.failed_requests += 1
                continue
            assert isinstance(response, Kept)  # the link pairs requests with the type of their answers
            if len(response.owned) == len(chain):
                self._stats.borrowed_prompts += 1
                loan.home, loan.to_return = node, Ranges.where(response.owned, 0)
                loan.lacking.assign(chain.pick(loan.to_return).keys, True)
                if loan.delivered:
                    self.mark_spare(chain.pick(Ranges.where(loan.delivered.has(chain.keys)) - loan.to_return))
                    loan.delivered = KeyMap()
                self._start_returning(loan)
                break
        else:
            self._close(loan)
            self._keep(chain)
        assert loan.asking is not None
        loan.asking.set_result(None)
        loan.asking = None

    def _start_returning(self, loan: _Loan) -> None:
        if not loan.returning and self._returnable(loan):
            loan.returning = True
            self._spawn(self._return_blocks(loan))

    def _returnable(self, loan: _Loan) -> Ranges:
        prompt, wanted = loan.prompt, loan.to_return
        return wanted.having(self._store.present(prompt.namespace, wanted.pick(prompt.hashes)))

    async def _return_blocks(self, loan: _Loan) -> None:
        """Hand the home the blocks that it lacks. Those that it does not take stay here, in LRU order."""
        assert loan.home is not None
        namespace, hashes = loan.prompt.namespace, loan.prompt.hashes
        while ready := self._returnable(loan):
            loan.to_return -= ready
            moved = await self._mover.move(loan.home, namespace, ready.pick(hashes))
            self._stats.returned_bytes += len(moved) * self._store.block_bytes(namespace)
            self.mark_spare(Chain.of(namespace, moved))
            if len(moved) < len(ready):
                loan.to_return = Ranges()
        loan.returning = False

    def mark_spare(self, blocks: Chain) -> None:
        """Record that a peer keeps blocks, except for those of which this node is the home."""
        if blocks and (advisor := self._eviction.pooled(blocks.namespace)) is not None:
            self._copies.leave_to(Reason.PEER, blocks, advisor)
