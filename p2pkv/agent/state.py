"""The agent's lifecycle state, shared by all components that depend on it."""

from __future__ import annotations

import enum


class Phase(enum.Enum):
    """A phase of the agent's lifecycle."""

    STARTING = enum.auto()
    """The startup phase. The agent serves engines, but has not yet synced the block index from its peers."""
    READY = enum.auto()
    DRAINING = enum.auto()
    """The draining phase. The agent serves reads, accepts no new KV blocks, and hands its most recently used blocks
    over to peers. A drain can be cancelled.
    """
    STOPPING = enum.auto()
    """The agent is shutting down. It rejects new engine requests, and waits for in-flight requests and leases to end.
    This phase cannot be undone.
    """


class NodeState:
    """The agent's current phase and its transitions. Used only on the event loop's thread."""

    def __init__(self) -> None:
        self._phase = Phase.STARTING
        self._stopped_during_drain = False

    @property
    def ready(self) -> bool:
        """Whether the agent passes its readiness check."""
        return self._phase is Phase.READY

    @property
    def stopping(self) -> bool:
        """Whether the agent is shutting down and therefore rejects new engine requests."""
        return self._phase is Phase.STOPPING

    @property
    def draining(self) -> bool:
        """Whether the node is being drained, in which case the agent accepts no new KV blocks.

        The value stays True if a draining agent starts to shut down. The value is False during a shutdown without a
        drain, so that in-flight requests to store blocks can complete.
        """
        return self._phase is Phase.DRAINING or self._stopped_during_drain

    @property
    def label(self) -> str:
        """The agent's state as reported to the HTTP API and to peers: "starting", "ready" or "draining". An agent that
        is shutting down reports "draining".
        """
        return "draining" if self.stopping else self._phase.name.lower()

    def finish_startup(self) -> None:
        """Mark the agent as ready, unless it has started draining or shutting down during startup."""
        if self._phase is Phase.STARTING:
            self._phase = Phase.READY

    def begin_drain(self) -> None:
        """Enter the draining phase, in which the agent accepts no new KV blocks. Must not be called during shutdown."""
        assert not self.stopping
        self._phase = Phase.DRAINING

    def undo_drain(self) -> None:
        """Cancel a drain and return the agent to the ready phase."""
        if self._phase is Phase.DRAINING:
            self._phase = Phase.READY

    def begin_shutdown(self) -> None:
        """Enter the shutdown phase, in which the agent rejects new engine requests."""
        self._stopped_during_drain = self.draining
        self._phase = Phase.STOPPING
