"""Remembers the cell's agents for longer than the member table does, and across restarts.

A restarted node rejoins through them.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.atomic_files import replace_file
from p2pkv.file_threads import FileWriter
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.wire.peer import OBSERVER

log = logging.getLogger("p2pkv.gossip")

FILE: Final = "roster.json"
FORMAT: Final = 1
BYTES_MAX: Final = 16 << 20
REMEMBER_S: Final = 86_400.0
ABSENT_MAX: Final = 4_096
"""Maximum number of absent agents that are remembered. Those absent longest are forgotten first."""
GREETED_MAX: Final = 32
"""Maximum number of agents, and of routers, through which a restarted node tries to rejoin. One is enough."""
WRITE_S: Final = 1.5


class KnownAgent(msgspec.Struct, frozen=True):
    """An agent that is or was a member. ``absent_since`` is a Unix time, or None while the agent is alive."""

    node: int
    name: str
    address: str
    features: list[str]
    absent_since: float | None
    left: bool


class _File(msgspec.Struct):
    format: int
    agents: list[KnownAgent]
    routers: list[str] = []  # their addresses, which stay valid when all agents restart at once


class Roster:
    """The other agents that this node has seen within :data:`REMEMBER_S`. Use only on the event loop's thread.

    Args:
        directory: the state directory, or None to save nothing.
        restarted: whether an earlier run has used that directory.

    Attributes:
        had_peers: whether the earlier run knew other agents, or left no record of that.
        remembered: addresses of the agents that the earlier run saw last, and of its routers.
        earlier_peers: the number of agents that the earlier run knew.
    """

    def __init__(self, directory: Path | None, *, restarted: bool) -> None:
        self._path = None if directory is None else directory / FILE
        self._saved = _read(self._path) if self._path is not None and restarted else None
        earlier = self._saved or _File(FORMAT, [])
        self._agents, self._routers = earlier.agents, earlier.routers
        self._unix_offset_s = time.time() - time.monotonic()  # fixed, so that a step of the clock changes no age
        self._writer = FileWriter(path, lambda: partial(_write, path, self._saved)) if (path := self._path) else None
        self.had_peers = restarted and (self._saved is None or bool(earlier.agents))
        latest = sorted(earlier.agents, key=lambda each: -(each.absent_since or math.inf))[:GREETED_MAX]
        self.remembered = [each.address for each in latest] + earlier.routers[:GREETED_MAX]
        self.earlier_peers = len(earlier.agents)

    @property
    def agents(self) -> list[KnownAgent]:
        """The result of the last :meth:`update`, which may be that of the earlier run."""
        return self._agents

    @property
    def is_empty(self) -> bool:
        """Whether no other agent is known."""
        return not self._agents

    def unreachable(self, within_s: float) -> list[KnownAgent]:
        """Return the agents that have fallen silent within this many seconds, without announcing their shutdown."""
        since = time.monotonic() + self._unix_offset_s - within_s
        silent = (agent for agent in self._agents if not agent.left)
        return [agent for agent in silent if agent.absent_since is not None and agent.absent_since > since]

    def update(self, peers: Iterable[PeerView], now: float | None = None) -> list[KnownAgent]:
        """Merge the member table into the roster at Unix time ``now``, and return all known agents."""
        now = time.monotonic() + self._unix_offset_s if now is None else now
        known = {
            each.node: each if each.absent_since is not None else msgspec.structs.replace(each, absent_since=now)
            for each in self._agents
        }
        for peer in peers:
            node, card = int(peer.node), peer.card
            since = None if peer.alive else known[node].absent_since if node in known else now
            left = peer.state is PeerState.LEFT
            known[node] = KnownAgent(node, card.name, format_address(peer.address), card.features, since, left)
        routers = [each.address for each in known.values() if OBSERVER in each.features and each.absent_since is None]
        self._routers = sorted(routers)[:GREETED_MAX]
        agents = [each for each in known.values() if OBSERVER not in each.features]
        alive = [each for each in agents if each.absent_since is None]
        taken = {each.address for each in alive}  # an agent without a state directory returns with a new ID
        absent = [each for each in agents if each.address not in taken and now - (each.absent_since or 0) < REMEMBER_S]
        self._agents = alive + sorted(absent, key=lambda each: each.absent_since or 0)[-ABSENT_MAX:]
        self._save()
        return self._agents

    async def stop(self) -> None:
        """Finish saving the roster, within a timeout."""
        self._save()
        if self._writer is not None:
            await self._writer.flush(WRITE_S)

    def _save(self) -> None:
        if self._writer is not None and (file := _File(FORMAT, self._agents, self._routers)) != self._saved:
            self._saved = file
            self._writer.on_changed()


def _read(path: Path) -> _File | None:
    try:
        with open(path, "rb") as file:
            found = msgspec.json.decode(file.read(BYTES_MAX), type=_File)
        if found.format != FORMAT:
            raise ValueError(f"format {found.format} is unknown")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        log.warning("cannot read the list of known agents in %s: %s", path, error)
        return None
    return found


def _write(path: Path, file: _File | None) -> None:
    replace_file(path, msgspec.json.encode(file), sync=None)
