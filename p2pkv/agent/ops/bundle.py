"""Builds the stateful components that implement operator commands."""

from __future__ import annotations

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.ops.drain import Drain
from p2pkv.agent.ops.erase import Eraser
from p2pkv.agent.ops.evict_cell import CellEvictions
from p2pkv.agent.ops.log_buffer import RecentLog
from p2pkv.agent.ops.trace_recorder import Recordings
from p2pkv.gossip.roster import Roster


class Operations:
    """The stateful components behind an agent's operator commands: the drain controller, the trace recordings and the
    log buffer. The caller must stop ``drain``, ``eraser`` and ``evictions`` on shutdown.
    """

    def __init__(self, plane: DataPlane, roster: Roster, recordings: Recordings, recent_log: RecentLog) -> None:
        self.drain = Drain(
            state=plane.state,
            service=plane.service,
            network=plane.network,
            hot=plane.hot,
            prompts=plane.tiers.prompts,
            warmup=plane.warmup,
            withdraw=plane.pool.withdraw,
            retention=plane.retention,
            save_pages=plane.hbm.late.save_for_drain,
        )
        self.eraser = Eraser(plane)
        self.evictions = CellEvictions(plane, roster, self.eraser.completed_jobs.append)
        self.recordings = recordings
        self.recent_log = recent_log
