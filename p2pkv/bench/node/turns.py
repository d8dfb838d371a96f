"""Measures the CPU time of two real agents' event loops while an emulated replica serves turns of long chats.

A turn is a lookup, a load by every rank, the announcement of the loaded pages, and a save of the new tokens. Each turn
has its own prompt, which is put in place before the measurement, so that all of it comes from the case's source.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness.agents import Fleet, fleet, wait_until
from p2pkv.bench.harness.report import Row, ratio, rounded
from p2pkv.bench.saves_replica import Model, Replica, new_keys
from p2pkv.launch.agent import LocalAgent

SOURCES: Final = {
    "memory": 'p2pkv_get_blocks_total{source="local"}',
    "peer": "p2pkv_pulled_blocks_total",
    "pages": "p2pkv_pulled_blocks_total",
    "disk": "p2pkv_disk_read_blocks_total",
    "prefill": 'p2pkv_put_blocks_total{result="stored"}',
    "prefill-to-disk": "p2pkv_disk_written_blocks_total",
}
"""Where a prompt comes from, with the counter of the replica's agent that confirms it."""
WRITE_THROUGH: Final = {"disk.write": "through"}
GROWTH_DIVISOR: Final = 48
"""A turn adds 2,048 tokens to 98,304."""
SETTLE_S: Final = 0.3
"""Time after a turn in which the agents finish its saves and gossip."""
IDLE_S: Final = 1.0
"""Length of a sample of the idle loops. It covers one period of the agents' housekeeping."""
DISK_TIMEOUT_S: Final = 300.0
DISK_BYTES_PER_BLOCK: Final = 64 << 10
"""A disk tier holds at most one block per this many bytes of its capacity."""

Prompt = list[bytes]


class Case(NamedTuple):
    """One measurement. An arena holds ``arena_prompts`` prompts, and half of that many are put in place at a time."""

    source: str
    transport: str
    model: Model
    prompt_blocks: int
    arena_prompts: int
    turns: int

    @property
    def pages(self) -> int:
        """The number of pages of one prompt after its turn, in all KV cache groups."""
        return (self.prompt_blocks + self.prompt_blocks // GROWTH_DIVISOR) * len(self.model.layouts)

    @property
    def cell(self) -> Case:
        """A value that is equal for cases that can run on the same agents."""
        return self if "disk" in self.source else self._replace(source="", turns=0)

    @property
    def computes(self) -> bool:
        """Whether the prompts are cached nowhere."""
        return self.source.startswith("prefill")


class TurnRow(Row, frozen=True, kw_only=True):
    """The mean event loop time of a turn, less the agents' idle time.

    Attributes:
        blocks: the blocks that a turn loads, or, for a prefill, saves.
        from_source: the fraction of those that the agent's counters attribute to the source.
        loop_ms: the time of both agents, of which ``peer_ms`` is the peer's.
        gb_s: the rate at which this host moved the blocks during a turn.
        ms_per_gb: all of ``loop_ms``, divided by the size of the blocks.
        marginal_ms_per_gb: the additional time per additional GB, compared with the same case with a shorter prompt.
    """

    source: str
    transport: str
    model: str
    ranks: int
    block_tokens: int
    block_bytes: int
    blocks: int
    from_source: float | None
    loop_ms: float | None
    peer_ms: float | None
    us_per_block: float | None
    gb_s: float | None
    ms_per_gb: float | None
    marginal_ms_per_gb: float | None = None


@dataclass
class _Totals:
    """Sums over measured intervals. ``agent_s`` and ``peer_s`` are event loop time."""

    agent_s: float = 0.0
    peer_s: float = 0.0
    elapsed_s: float = 0.0
    blocks: int = 0
    blocks_from_source: float = 0.0


def measure(cases: Sequence[Case], disk_parent: Path | None = None) -> list[TurnRow]:
    """Start two agents, fill their arenas, and measure cases of one :attr:`Case.cell`.

    A disk tier is created in ``disk_parent``.
    """
    prompts = {case: [new_keys(case.prompt_blocks) for _ in range(case.turns)] for case in cases}
    with tempfile.TemporaryDirectory(prefix="p2pkv-bench-", dir=disk_parent) as disk, fleet() as agents:
        agent, peer = _start_cell(agents, cases[0], prompts[cases[0]], disk)
        idle = [_sample_idle(agent, peer)]
        totals = {case: _run_turns(case, prompts[case], agent, peer) for case in cases}
        idle.append(_sample_idle(agent, peer))
        for each in agent, peer:
            each.kill()  # a graceful stop would first move the blocks to the peer and the disk
    return [_row(case, totals[case], idle) for case in cases]


def _run_turns(case: Case, prompts: list[Prompt], agent: LocalAgent, peer: LocalAgent) -> _Totals:
    totals, counter, size = _Totals(), SOURCES[case.source], case.arena_prompts // 2
    with _replica(agent, case, case.pages) as replica:
        replica.prefill(new_keys(case.prompt_blocks), case.prompt_blocks)  # so that the first turn also frees pages
        for batch in (prompts[first : first + size] for first in range(0, len(prompts), size)):
            with _placed(case, batch, agent, peer):
                _wait_for_disk(agent)
                if case.source in ("peer", "pages"):
                    for prompt in batch:
                        replica.wait_until_known(prompt)
                time.sleep(SETTLE_S)
                totals.blocks_from_source -= agent.metrics(counter)[counter]
                with _timed(agent, peer, totals):
                    totals.blocks += sum(_turn(case, replica, each) for each in batch)
                    if case.source == "prefill-to-disk":
                        _wait_for_disk(agent)
                totals.blocks_from_source += agent.metrics(counter)[counter]
    return totals


def _row(case: Case, totals: _Totals, idle: Sequence[_Totals]) -> TurnRow:
    model, blocks = case.model, totals.blocks
    peer_s = totals.peer_s - totals.elapsed_s * min(each.peer_s / each.elapsed_s for each in idle)
    total_s = peer_s + totals.agent_s - totals.elapsed_s * min(each.agent_s / each.elapsed_s for each in idle)
    return TurnRow(
        source=case.source,
        transport=case.transport,
        model=model.name,
        ranks=model.ranks,
        block_tokens=model.block_tokens,
        block_bytes=model.block_bytes,
        blocks=blocks // case.turns,
        from_source=rounded(totals.blocks_from_source / case.turns / _blocks_of_turn(case)),
        loop_ms=rounded(total_s * 1e3 / case.turns),
        peer_ms=rounded(peer_s * 1e3 / case.turns),
        us_per_block=rounded(ratio(total_s * 1e6, blocks)),
        gb_s=rounded(blocks * model.block_bytes / 1e9 / (totals.elapsed_s - case.turns * SETTLE_S)),
        ms_per_gb=rounded(ratio(total_s * 1e12, blocks * model.block_bytes)),
    )


def _blocks_of_turn(case: Case) -> int:
    if case.computes:
        return case.prompt_blocks * len(case.model.layouts)
    return case.prompt_blocks + case.model.window_tokens // case.model.block_tokens


def _start_cell(agents: Fleet, case: Case, prompts: list[Prompt], disk: str) -> tuple[LocalAgent, LocalAgent]:
    """Return the replica's agent and its peer, with full arenas. The prompts of a disk case are on the disk."""

    def start(name: str, settings: dict[str, str]) -> LocalAgent:
        capacity = case.arena_prompts * case.pages * case.model.block_bytes
        return agents.start(name, capacity_bytes=capacity, transport=case.transport, settings=settings)

    def fill(agent: LocalAgent) -> None:
        agent.wait_for_peers(1)
        _prefill(agent, case, [new_keys(case.prompt_blocks) for _ in range(case.arena_prompts + 1)])

    settings = {}
    if "disk" in case.source:
        disk_bytes = (case.turns + 1) * case.pages * max(case.model.block_bytes, DISK_BYTES_PER_BLOCK)
        settings = {"disk.path": disk, "disk.capacity": str(disk_bytes)}
    if case.source == "disk":
        writer = start("writer", settings | WRITE_THROUGH)
        _prefill(writer, case, prompts)
        writer.stop()
    cell = start("agent", settings | WRITE_THROUGH if settings and case.computes else settings), start("peer", {})
    with ThreadPoolExecutor(len(cell)) as threads:
        list(threads.map(fill, cell))
    return cell


def _replica(agent: LocalAgent, case: Case, pages: int, *, save: bool = True) -> contextlib.closing[Replica]:
    return contextlib.closing(
        Replica(agent.socket, case.model, pages=pages, save=save, direct=case.transport == "nixl")
    )


def _prefill(agent: LocalAgent, case: Case, prompts: list[Prompt]) -> None:
    """Store prompts through a replica that then exits, so that its pages are no source."""
    with contextlib.closing(Replica(agent.socket, case.model._replace(ranks=1), pages=case.pages)) as replica:
        for prompt in prompts:
            replica.prefill(prompt, step_blocks=len(prompt))
            if "disk" in case.source:
                _wait_for_disk(agent)


def _wait_for_disk(agent: LocalAgent) -> None:
    def written() -> bool:
        if waiting := any(agent.metrics("p2pkv_disk_waiting_blocks").values()):
            time.sleep(SETTLE_S)  # a scrape also costs event loop time
        return not waiting

    wait_until("the disk writes", written, DISK_TIMEOUT_S)


@contextlib.contextmanager
def _placed(case: Case, prompts: list[Prompt], agent: LocalAgent, peer: LocalAgent) -> Iterator[None]:
    """Put prompts in an arena or in the pages of a peer's replica, if that is the case's source."""
    with contextlib.ExitStack() as exits:
        if case.source == "pages":
            holder = exits.enter_context(_replica(peer, case, case.pages * len(prompts), save=False))
            for prompt in prompts:
                holder.step(prompt)
        elif case.source in ("memory", "peer"):
            _prefill(agent if case.source == "memory" else peer, case, prompts)
        yield


def _turn(case: Case, replica: Replica, prompt: Prompt) -> int:
    """Serve one request, and return the number of blocks that it loaded or prefilled."""
    if case.computes:
        replica.prefill(prompt)
        blocks = _blocks_of_turn(case)
    else:
        longer = prompt + new_keys(len(prompt) // GROWTH_DIVISOR)
        hit = replica.look_up(longer)
        blocks = replica.load(longer[:hit])
        replica.step(longer[hit:])
    time.sleep(SETTLE_S)
    return blocks


def _sample_idle(agent: LocalAgent, peer: LocalAgent) -> _Totals:
    time.sleep(SETTLE_S)
    with _timed(agent, peer, totals := _Totals()):
        time.sleep(IDLE_S)
    return totals


@contextlib.contextmanager
def _timed(agent: LocalAgent, peer: LocalAgent, totals: _Totals) -> Iterator[None]:
    """Add the duration of this context, and the agents' event loop time in it, to ``totals``."""
    began, agent_s, peer_s = time.monotonic(), _loop_seconds(agent), _loop_seconds(peer)
    yield
    totals.agent_s += _loop_seconds(agent) - agent_s
    totals.peer_s += _loop_seconds(peer) - peer_s
    totals.elapsed_s += time.monotonic() - began


def _loop_seconds(agent: LocalAgent) -> float:
    """Return the CPU time, user and system, of the agent's main thread, which runs its event loop."""
    pid = agent.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9
