"""Fault injection for the soak test. Each fault is undone before the next, but an engine may still be starting."""

from __future__ import annotations

import errno
import itertools
import math
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.child import Child, ProcessFailed
from tests.soak.cell import MIB, Cell
from tests.soak.client import continued_file, replace

DURATION_RANGE = (0.1, 0.5)
"""Range of fault durations as fractions of the interval. At 30 s: from ``peer.silence_ms`` to longer than a lease."""
ENGINE_ROUNDS = 3
"""An engine is killed and restarted only once in this many rounds, because it takes minutes to start."""
ENGINE_STOP_S = 60.0

Fault = Callable[[float], None]
"""A function that injects a fault for the given number of seconds."""


class Faults:
    """Injects every fault that applies to a cell, in rounds whose order is determined by the seed."""

    def __init__(self, cell: Cell, seed: int, every_s: float) -> None:
        self._cell, self._every_s = cell, every_s
        self._rng = random.Random(f"{seed} faults")
        self._round: list[Fault] = [self.kill_agent, self.stop_agent, self.restart_agent, self.kill_router]
        self._round += [self.take_shared_away] + ([self.fill_disk, self.fill_shared] if cell.may_mount else [])
        self._seldom: list[Fault] = [self.kill_engine, self.restart_engine] if cell.has_engines else []
        self._order = self._rounds()
        self.done = Counter({fault.__name__: 0 for fault in self._round + self._seldom})

    def next(self) -> None:
        """Inject the next fault and undo it.

        Raises:
            ProcessFailed: a process did not exit or restart as expected.
        """
        fault = next(self._order)
        fault(self._rng.uniform(*DURATION_RANGE) * self._every_s)
        self.done[fault.__name__] += 1

    def _rounds(self) -> Iterator[Fault]:
        for number in itertools.count():
            faults = self._round + ([] if number % ENGINE_ROUNDS else self._seldom)
            yield from self._rng.sample(faults, len(faults))

    def kill_agent(self, seconds: float) -> None:
        agent = self._killable_agent()
        self._cell.progress(f"SIGKILL to {agent.child.name}, which restarts after {seconds:.1f} s")
        agent.child.kill()
        time.sleep(seconds)
        self._cell.restart_agent(agent)

    def restart_agent(self, _: float) -> None:
        agent = self._killable_agent()
        self._cell.progress(f"SIGTERM to {agent.child.name}, which restarts immediately")
        if code := agent.child.stop():
            raise ProcessFailed(f"{agent.child.name} exited with code {code} after SIGTERM:\n{agent.child.tail()}")
        self._cell.restart_agent(agent)

    def stop_agent(self, seconds: float) -> None:
        number = self._rng.randrange(len(self._cell.agents))
        child = self._cell.agents[number].child
        self._cell.progress(f"SIGSTOP to {child.name} for {seconds:.1f} s")
        continued = continued_file(self._cell.directory, number)
        replace(continued, b"inf")  # a client's store can time out while the agent is still stopped
        child.signal(signal.SIGSTOP)
        try:
            time.sleep(seconds)
            replace(continued, str(time.monotonic()).encode())
        finally:
            child.signal(signal.SIGCONT)

    def kill_router(self, seconds: float) -> None:
        name = "router 1"
        self._cell.progress(f"SIGKILL to {name}, which restarts after {seconds:.1f} s")
        self._cell.broken_until[name] = math.inf
        self._cell.running[name].kill()
        time.sleep(seconds)
        self._cell.start_again(name)
        self._cell.wait_for_router(name)
        self._cell.broken_until[name] = time.monotonic()

    def kill_engine(self, _: float) -> None:
        self._replace_engine("SIGKILL", Child.kill)

    def restart_engine(self, _: float) -> None:
        self._replace_engine("SIGTERM", lambda child: child.stop(ENGINE_STOP_S))

    def _replace_engine(self, signal_name: str, end: Callable[[Child], object]) -> None:
        replica = self._cell.replicas[1]
        name = replica.child.name
        self._cell.wait_for(replica)
        self._cell.progress(f"{signal_name} to {name}, which restarts immediately")
        self._cell.broken_until[name] = math.inf
        end(replica.child)
        self._cell.broken_until[name] = time.monotonic()
        replica.child = self._cell.start_again(name)

    def take_shared_away(self, seconds: float) -> None:
        self._cell.progress(f"the shared storage is unavailable for {seconds:.1f} s")
        away = self._cell.share.rename(self._cell.share.with_name("away"))
        time.sleep(seconds)
        away.rename(self._cell.share)

    def fill_disk(self, seconds: float) -> None:
        self._cell.progress(f"the disk of agent 0 is full for {seconds:.1f} s")
        _keep_full(self._cell.disk_volume, seconds)

    def fill_shared(self, seconds: float) -> None:
        self._cell.progress(f"the shared storage is full for {seconds:.1f} s")
        _keep_full(self._cell.shared_volume, seconds)

    def _killable_agent(self) -> LocalAgent:
        return self._rng.choice(self._cell.agents[1:])


def _keep_full(volume: Path, seconds: float) -> None:
    """Keep a volume full for ``seconds``, also consuming any space that is freed in that time."""
    assert volume.is_mount(), "refusing to fill a volume that the soak test did not mount"
    ballast, until = volume / "ballast", time.monotonic() + seconds
    with ballast.open("wb", buffering=0) as file:
        while True:
            try:
                file.write(bytes(MIB))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                if time.monotonic() > until:
                    break
                time.sleep(0.05)
    ballast.unlink()
