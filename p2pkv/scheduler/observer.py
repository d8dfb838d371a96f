"""A member of the cell that keeps no blocks: it hears who holds what, and answers without asking anybody."""

from __future__ import annotations

import asyncio
import random
from typing import Final, cast

from p2pkv.agent.dashboard.vitals import CellVitals
from p2pkv.agent.examine import OBSERVER
from p2pkv.agent.http_types import Asked
from p2pkv.agent.identity import Identity
from p2pkv.agent.prompts import KnownLayouts, Prompt, of_tokens, select
from p2pkv.agent.query import ROWS, Cell, holdings, in_hbm
from p2pkv.config import Config
from p2pkv.errors import InvalidArgument
from p2pkv.gossip.catch_up import caught_up
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.scheduler.predict import NOTHING, Held, PrefixMatch
from p2pkv.types import Layout
from p2pkv.wire.peer import Address, Card, Vitals

CATCH_UP_S: Final = 30.0
"""A router that has not heard all by then works with what it knows."""
_SHARED: Final = 5
"""Which word of a row counts blocks in shared storage."""
SOURCES: Final = 4
"""Of the nodes that have most, so many are drawn and compared by what they are sending."""


class _NoStore:
    """What this member keeps."""

    @staticmethod
    def layouts() -> list[Layout]:
        """None."""
        return []


class Observer:
    """On the event loop's thread."""

    store: Final = _NoStore()

    def __init__(self, config: Config) -> None:
        self._settings = config.peer
        self._catching_up: asyncio.Task[None] | None = None
        identity = Identity.load(":memory:")
        self.node = int(identity.node)
        self.index = PrefixIndex()
        card = Card(self.node, identity.epoch, Address("", 0), "", "", [], [], features=[OBSERVER])
        self.network = PeerNetwork(
            settings=config.peer,
            cell=config.peer.cell,
            card=card,
            log=OwnershipLog(identity.epoch, hold_ms=config.peer.hold_ms),
            index=self.index,
            renew=identity.renew,
        )
        self._layouts = KnownLayouts(self.store, self.network)
        self._vitals = CellVitals(self.network, None)

    async def start(self) -> None:
        """Join the cell.

        Raises:
            ConfigError: the peer port is in use, or a seed is malformed.
        """
        await self.network.start()
        self._catching_up = asyncio.get_running_loop().create_task(
            caught_up(self.network, self._settings, most_s=CATCH_UP_S)
        )

    async def stop(self) -> None:
        """Leave it."""
        if self._catching_up is not None:
            self._catching_up.cancel()
        await self._vitals.stop()
        await self.network.stop()

    @property
    def caught_up(self) -> bool:
        """It has heard what the agents hold. That stays so when one is lost: a router without it is still one."""
        return self._catching_up is not None and self._catching_up.done()

    def vitals(self, node: int) -> Vitals | None:
        """What an agent has said of itself, some seconds ago."""
        known = self._vitals.now().get(node)
        return known.vitals if known is not None else None

    def age_s(self, node: int) -> float:
        """Since the last news of a node's blocks; 0: none of them count."""
        peer = self.network.peer(node) if node else None
        return (peer.age_ms or 0.0) / 1e3 if peer is not None and peer.alive else 0.0

    def look(self, asked: Asked, tokens: bytes) -> PrefixMatch:
        """Who has how much of a prompt. ``tokens``: packed."""
        caches, _ = select(self._layouts.now(), asked)
        try:
            prompts = of_tokens(caches, tokens, asked).prompts
        except InvalidArgument:  # the engines' hashes are not known: then nobody is known to have anything
            return NOTHING
        best = NOTHING
        for prompt in prompts:
            found = self._match(prompt)
            if found.reach * found.block_tokens >= best.reach * best.block_tokens:
                best = found
        return best

    def _match(self, prompt: Prompt) -> PrefixMatch:
        lead, keys = prompt.lead
        nodes = self._held(prompt)
        token_bytes = sum(layout.block_bytes / layout.block_tokens for layout in prompt.groups)
        most = max(nodes.values(), default=None)
        equals = [node for node, held in nodes.items() if held == most]
        drawn = random.sample(equals, SOURCES) if len(equals) > SOURCES else equals
        gives_bytes, holder = min(((self.network.load_of(node), node) for node in drawn), default=(0, 0))
        numbers = memoryview(keys).cast("Q")
        return PrefixMatch(self.index.reach(keys), numbers, lead.block_tokens, token_bytes, nodes, holder, gives_bytes)

    def _held(self, prompt: Prompt) -> dict[int, Held]:
        """Every node that has some of it: one that is left out would be priced as having nothing."""
        if len(prompt.groups) == 1 and not prompt.groups[0].window_tokens:
            rows = self.index.match(prompt.keys[0]).packed
            # The same as below, for most prompts, in half the time.
            if not any(memoryview(rows).cast("I")[_SHARED::8]) and not in_hbm(self.index, prompt):
                at = self.network.slot_node
                return {
                    node: (depth, (hbm, dram, ssd, 0))
                    for slot, depth, hbm, dram, ssd, _, _, _ in ROWS.iter_unpack(rows)
                    if (node := at(slot)) is not None
                }
        return {node: (depth, by_tier) for node, depth, by_tier in holdings(cast(Cell, self), prompt)}
