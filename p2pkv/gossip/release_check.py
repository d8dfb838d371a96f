"""Finds out which peers run a release that is too old.

The handshakes of all releases are alike, and the metadata of 1.4.0 is that of 1.5.0. A peer is therefore admitted
first, and refused once its metadata, or else its response to EXAMINE, shows its release.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable

from p2pkv.errors import P2PKVError
from p2pkv.gossip.addresses import incarnation_of
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.gossip.cell import Cell
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.views import PeerState
from p2pkv.wire.deletions import OVERWRITES_FEATURE
from p2pkv.wire.peer import OBSERVER, Examined, NodeMetadata
from p2pkv.wire.releases import OLDEST_RELEASE

log = logging.getLogger("p2pkv.gossip")


class ReleaseCheck:
    """Checks each run of a peer whose metadata has no version. Use only on the event loop's thread.

    Args:
        examine: sends EXAMINE to a node, with a timeout.
        refuse: receives the metadata and the version of a peer that is too old.
    """

    def __init__(
        self, cell: Cell, examine: Callable[[int], Awaitable[Examined]], refuse: Callable[[NodeMetadata, str], None]
    ) -> None:
        self._cell = cell
        self._examine = examine
        self._refuse = refuse
        self._has_responded: dict[Incarnation, bool] = {}
        self._tasks = Tasks()

    def on_card(self, card: NodeMetadata) -> None:
        """Refuse a peer at once if its features show that it is too old. Otherwise, ask it if necessary."""
        if card.version or not card.features:
            return
        if card.features == [OBSERVER]:
            self._refuse(card, "1.0.0")
        elif OBSERVER not in card.features and OVERWRITES_FEATURE not in card.features:
            self._refuse(card, "1.3.0 or earlier")
        elif incarnation_of(card) not in self._has_responded:
            self._has_responded[incarnation_of(card)] = False
            self._ask_later()

    def tick(self) -> None:
        """Forget the runs that have ended, and repeat the requests that have failed."""
        self._has_responded = {run: responded for run, responded in self._has_responded.items() if self._is_member(run)}
        self._ask_later()

    async def stop(self) -> None:
        """Cancel the request in flight."""
        await self._tasks.stop()

    def _is_member(self, run: Incarnation) -> bool:
        peer = self._cell.peer(run.node)
        return peer is not None and peer.state is not PeerState.LEFT and incarnation_of(peer.card) == run

    def _ask_later(self) -> None:
        unknown = [run for run, responded in self._has_responded.items() if not responded]
        if unknown and not self._tasks and not self._cell.leaving:
            self._tasks.start(self._ask(unknown), "p2pkv-release-check")

    async def _ask(self, runs: list[Incarnation]) -> None:
        """Ask one peer at a time, so that the upgrade of a large cell causes no burst of connections."""
        for run in runs:
            try:
                examined = await self._examine(run.node)
            except P2PKVError as error:
                log.debug("cannot ask peer %s for its version: %s", self._cell.label(run.node), error)
                continue
            card = self._cell.card_of(run.node)
            if card is not None and self._is_member(run):
                self._has_responded[run] = True
                if _major_and_minor(examined.version) < _major_and_minor(OLDEST_RELEASE):
                    self._refuse(card, examined.version)


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
