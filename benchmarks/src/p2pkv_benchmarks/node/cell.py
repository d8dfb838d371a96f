"""Starts the real agents and workers of one case, on its simulated devices."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.errors import DeadlineExceeded
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness.agents import fleet
from p2pkv_benchmarks.node.cases import Case, Size
from p2pkv_benchmarks.node.simulated import preload
from p2pkv_benchmarks.node.simulated.gpu import Gpu
from p2pkv_benchmarks.node.simulated.hardware import CORE_VARIABLE, VARIABLE, Hardware
from p2pkv_benchmarks.saves_replica import Replica, new_keys

SIMULATED: Final = {"transport.kind": "nixl", "store.prefault": "0", "store.huge_pages": "none"}
"""Only NIXL's link is simulated, and the arena must not be allocated."""
WRITE_THROUGH: Final = {"disk.write": "through", "shared.write": "through"}
DRIVE_CAPACITY: Final = "1TiB"
WRITE_TIMEOUT_S: Final = 240.0
COMMIT_S: Final = 0.2
"""Time in which an agent commits the blocks that its workers have copied."""
POLL_MIN_S: Final = 0.02
POLL_SHARE: Final = 0.02
"""Reading an agent's metrics competes with its writes, so the pause between two readings is this share of the wait."""

Prompt = list[bytes]


class Cell:
    """The nodes of a case. Their storage is in ``directory``. Agents end with ``exits``, replicas with the process.

    With ``real_time``, the clock is never slowed, and each agent runs on one core, together with its NIXL process.
    """

    def __init__(
        self, case: Case, size: Size, directory: Path, exits: contextlib.ExitStack, *, real_time: bool = False
    ) -> None:
        self.case = case
        self.size = size
        self.prompt = case.prompt(size)
        self._real_time = real_time
        self._cores = sorted(os.sched_getaffinity(0))
        self.agents: list[LocalAgent] = []
        self._replicas: list[Replica] = []  # never closed, which would take many seconds in slow motion
        self._directory = directory
        self._exits = exits
        self._fleet = exits.enter_context(fleet())

    @property
    def storage(self) -> str:
        """The lower tier's name in metrics, or "" if the nodes have none."""
        if self.case.hardware.has_bucket:
            return "shared"
        return "disk" if self.case.hardware.drives else ""

    def new_prompt(self) -> Prompt:
        """Return the hashes of a prompt that no node has."""
        return new_keys(self.prompt.tokens // self.case.model.hash_tokens)

    def begin_timing(self) -> None:
        """Slow the clock. In real time, move the replicas to the cores without an agent, or else to the holder's."""
        if not self._real_time:
            preload.slow_down(self.case.slowdown)
            return
        cores = self._cores[len(self.agents) :] or self._cores[:1]
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(ProcessLookupError):  # the thread has ended
                os.sched_setaffinity(int(thread), cores)

    def start_agent(self, name: str, arena_bytes: int, settings: Mapping[str, str] = {}) -> LocalAgent:
        """Start a node's agent, and wait until it has joined the others."""
        agent = self._start(name, arena_bytes, self.case.hardware, settings)
        agent.wait_for_peers(len(self.agents))
        self.agents.append(agent)
        return agent

    def start_replica(self, agent: LocalAgent, pages: int, *, save: bool = True) -> Replica:
        """Start a replica with a simulated GPU for each of the model's ranks."""
        gpus = [Gpu(self.case.hardware.gpu_rate) for _ in range(self.case.model.ranks)]
        replica = Replica(agent.socket, self.case.model, pages=pages, save=save, gpus=gpus)
        self._replicas.append(replica)
        return replica

    def fill_arena(self, agent: LocalAgent, prompts: Sequence[Prompt]) -> None:
        """Save prompts through a replica that then exits, so that its pages are no source."""
        with contextlib.closing(Replica(agent.socket, self.case.model, pages=self.prompt.blocks)) as replica:
            for prompt in prompts:
                replica.prefill(prompt)

    def start_full_agent(self, name: str) -> LocalAgent:
        """Start an agent, and fill its arena. It may evict the last prompts at once, so no lookup awaits them."""
        agent = self.start_agent(name, self.size.full_arena_bytes)
        with contextlib.closing(Replica(agent.socket, self.case.model, pages=2 * self.prompt.blocks)) as replica:
            for _ in range(self.size.full_arena_bytes // self.prompt.arena_bytes):
                prompt = self.new_prompt()
                replica.look_up(prompt)
                replica.step(prompt)
                replica.wait_until_copied()
            time.sleep(COMMIT_S)
        return agent

    def fill_storage(self, name: str, prompts: Sequence[Prompt]) -> None:
        """Write prompts to a node's storage through an agent that then exits, so that its arena is no source."""
        writer = self._start(name, self.size.arena_bytes, self.case.hardware.with_instant_writes(), WRITE_THROUGH)
        writer.wait_for_peers(0)
        self.fill_arena(writer, prompts)
        self.wait_until_written(writer, len(prompts) * self.prompt.blocks)
        writer.stop()

    def wait_until_written(self, agent: LocalAgent, blocks: int) -> None:
        """Wait until an agent has written this many blocks to its storage since it started."""
        counter = f"p2pkv_{self.storage}_written_blocks_total"
        began = time.monotonic()
        while agent.metrics(counter)[counter] < blocks:
            waited_s = time.monotonic() - began
            if waited_s > WRITE_TIMEOUT_S:
                raise DeadlineExceeded("timed out waiting for the writes to storage", seconds=WRITE_TIMEOUT_S)
            time.sleep(max(POLL_MIN_S, POLL_SHARE * waited_s))

    def _start(self, name: str, arena_bytes: int, hardware: Hardware, overrides: Mapping[str, str]) -> LocalAgent:
        settings = {**SIMULATED, **overrides}
        transport = settings.pop("transport.kind")
        if hardware.drives:
            settings["disk.path"] = ",".join(f"{self._directory}/{name}-{drive}" for drive in range(hardware.drives))
            settings["disk.capacity"] = DRIVE_CAPACITY
        if hardware.has_bucket:
            settings["shared.url"] = f"simulated://{self._directory}/bucket"
        variables = [f"{VARIABLE}={msgspec.json.encode(hardware).decode()}"]
        if self._real_time:
            variables.append(f"{CORE_VARIABLE}={self._cores[len(self.agents) % len(self._cores)]}")
        prefix = ["env", *variables, sys.executable, "-m", "p2pkv_benchmarks.node.simulated.agent"]
        agent = self._fleet.start(
            name, capacity_bytes=arena_bytes, transport=transport, settings=settings, prefix=prefix
        )
        self._exits.callback(agent.kill)  # a graceful stop would first move its blocks to the peer and to storage
        return agent
