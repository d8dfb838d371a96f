"""What is wrong at this node, by its own counters, and what to do next. Each has a section in docs/runbook.md."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from p2pkv.agent.admin_types import Finding
from p2pkv.agent.corruption import CorruptionReports
from p2pkv.agent.dashboard.history import STEP_S, STEPS_MAX, History
from p2pkv.agent.hbm.save_queue import CAUSES
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.ipc import EngineServer
from p2pkv.agent.pull_record import PullRecord
from p2pkv.agent.service import CacheService
from p2pkv.agent.sources import Sources
from p2pkv.agent.transports import Transports
from p2pkv.config import Config
from p2pkv.gossip.addresses import at
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.mismatches import Mismatch, mismatches
from p2pkv.gossip.views import State
from p2pkv.store.dram import DramStore
from p2pkv.store.memory import AvailableMemory, available_memory
from p2pkv.types import Layout, NodeId, Status

if TYPE_CHECKING:
    from p2pkv.agent.kv_events.thread import KvEvents

ERROR: Final = "error"
WARNING: Final = "warning"
NOTE: Final = "note"

NAMED_MAX: Final = 4
"""Nodes, seeds or models that one finding names."""
STAY_S: Final = 600.0
"""Blocks that go sooner are hardly used twice."""
FAILING_SHARE: Final = 0.1
ASKED_MIN: Final = 1_000
"""Blocks that engines have to have asked for, until it says something that none was found."""
BLOCKS_MIN: Final = 100
"""Of fewer no share is told."""
FAILED: Final = "failed: "
"""Begins the names of faults of pulls."""
NOT_SAVED: Final = "not saved: "
"""Prefix of the counts of dropped saves, by cause."""
MEMORY_SHARE: Final = 0.05
CLUSTER: Final = "p2pkv doctor --cluster"


class Known(Protocol):
    """The parts that know it."""

    config: Config
    started_at: float
    ready: bool
    draining: bool
    store: DramStore
    network: PeerNetwork
    sources: Sources
    service: CacheService
    corruption: CorruptionReports
    pull_record: PullRecord
    engines: EngineServer
    events: KvEvents | None
    transports: Transports
    history: History
    hbm: HbmTier


def state_of(agent: Known) -> str:
    """As ``/readyz`` says it."""
    return "draining" if agent.draining else "ready" if agent.ready else "starting"


def own_findings(agent: Known) -> list[Finding]:
    """All of them, the worst first."""
    return by_level([*_node(agent), *_cell(agent), *_blocks(agent)])


def by_level(found: Iterable[Finding]) -> list[Finding]:
    """Each once, the worst first."""
    return sorted(dict.fromkeys(found), key=lambda finding: (ERROR, WARNING, NOTE).index(finding.level))


def _node(agent: Known) -> Iterator[Finding]:
    if agent.draining:
        text = "this node is being drained: it gives what it has, and takes nothing new"
        yield Finding("agent-not-ready", NOTE, text, "Stop the agent, or: p2pkv drain --undo")
    elif not agent.ready:
        text = "the agent is starting: peers are telling it what they hold"
        yield Finding("agent-not-ready", NOTE, text, "Wait 5 seconds, then: p2pkv status")
    memory = available_memory()
    if is_short(memory, agent.store.stats().capacity_bytes):
        text = f"{memory.bytes >> 20} MiB of memory are left ({memory.limited_by}): the kernel may end the agent"
        yield Finding("memory-short", ERROR, text, "Lower store.capacity, or raise the container's limit.")
    if not agent.engines.connections:
        text = "no engine is connected: nobody here stores blocks, or asks for any"
        yield Finding(
            "no-engine", NOTE, text, f"Is the tier in the engine's command, with socket {agent.engines.path}?"
        )
    for engine in agent.events.engines.all if agent.events is not None else ():
        where = engine.subscription.endpoint
        if not engine.subscription.connected:
            text = f"no KV events come from {where}: what an engine has in HBM there does not count"
            yield Finding("hbm-unknown", WARNING, text, "Is the engine running, with --kv-events-config?")
        elif engine.why:
            text = f"what the engine at {where} has in HBM does not count: {engine.why}"
            yield Finding("hbm-unknown", WARNING, text, "See docs/kv-events.md on events.subscribe.")


def is_short(memory: AvailableMemory, arena_bytes: int) -> bool:
    """Whether little is left of what there is beside the arena, which is in use from the start."""
    beside = memory.total_bytes - arena_bytes
    if beside <= 0:  # an arena of reserved huge pages, which a container's limit does not count
        beside = memory.total_bytes
    return memory.bytes < MEMORY_SHARE * beside


def _cell(agent: Known) -> Iterator[Finding]:
    seeds = [seed for seed in agent.network.unmet_seeds() if seed.why is not None]
    for seed in seeds[:NAMED_MAX]:
        assert seed.why is not None
        text = f"seed {seed.address} does not let this node in: {seed.why.value[0]}"
        yield Finding("seeds-refused", WARNING, text, seed.hint)
    peers = agent.network.peers()
    hidden = [f"{peer.node} at {at(peer.address)}" for peer in peers if peer.state is State.UNREACHABLE]
    if hidden:
        text = f"{len(hidden)} of {len(peers)} peers are not heard, and their blocks are hidden: {few(hidden)}"
        yield Finding("peers-hidden", ERROR, text, CLUSTER)
    if not peers and not seeds:
        peer = agent.config.peer
        looks = peer.seeds or peer.dns or peer.zeroconf
        todo = CLUSTER if looks else "Name other agents in peer.seeds or peer.dns (docs/joining.md)."
        yield Finding("alone", WARNING if looks else NOTE, "no other agent is known: nothing is shared", todo)
    quick = sum(peer.alive and "rdma" in peer.card.transports for peer in peers)
    if agent.transports.rdma_unused:
        nixl = agent.transports.nixl
        starting = nixl is not None and not nixl.process.failure
        text = f"this node has RDMA, but pulls use TCP: {agent.transports.why_no_nixl}"
        yield Finding("rdma-unused", NOTE if starting else WARNING, text, "Wait." if starting else "p2pkv doctor")
    elif quick and "rdma" not in agent.transports.names():
        why = agent.transports.why_no_nixl or "it has no RDMA device that can be opened"
        text = f"{quick} peers can be read over RDMA, and this node reads and gives over TCP: {why}"
        yield Finding("rdma-differs", WARNING, text, "p2pkv doctor")


class LayoutFindings:
    """Caches of one model that are never shared. Of a thousand nodes that takes a while, so it is done in a thread, and
    only when layouts or peers have changed."""

    def __init__(self, agent: Known) -> None:
        self._agent = agent
        self._of: tuple[int, list[Layout]] | None = None
        self._found: list[Finding] = []

    async def now(self) -> list[Finding]:
        """As of this moment."""
        network, ours = self._agent.network, self._agent.store.layouts()
        if self._of != (network.changes, ours):
            now = network.changes, ours
            layouts = {str(peer.node): peer.card.layouts for peer in network.peers() if peer.alive}
            layouts[str(NodeId(network.card.node))] = ours
            self._found = [_told(each) for each in await asyncio.to_thread(mismatches, layouts)][:NAMED_MAX]
            self._of = now
        return self._found


def _told(mismatch: Mismatch) -> Finding:
    seeds = any(name == "hash_seed" for name, _, _ in mismatch.fields)
    fields = [f"{name} is {other} at the former, {usual} at the latter" for name, usual, other in mismatch.fields]
    text = f"{mismatch.model}: {few(mismatch.others)} and {few(mismatch.nodes)} share no block: {few(fields, '; ')}"
    return Finding("hash-seeds-differ" if seeds else "layouts-differ", ERROR, text, mismatch.todo)


def faults(agent: Known) -> Counter[str]:
    """Blocks with which something went wrong since the start, by what, and those that came from peers."""
    stats = agent.store.stats()
    failed = agent.pull_record.failed.items()
    no_faults = (Status.MISS, Status.BUSY)
    found = Counter({f"{FAILED}{why.name.lower()}": count for why, count in failed if why not in no_faults})
    found["came"] = sum(agent.pull_record.blocks.values())
    found["not found"] = agent.service.stats.lookups_missing
    found["rejected"] = agent.service.fetcher.stats.blocks_rejected
    found["gone bad"] = agent.corruption.told_bad
    found["evicted"], found["no space"] = stats.evictions_total, stats.no_space_total
    found.update({NOT_SAVED + cause: blocks for cause, blocks in agent.hbm.dropped_saves.blocks.items()})
    return found


def _blocks(agent: Known) -> Iterator[Finding]:
    _, got, wrong = agent.history.last_hour()
    if (asked := got.miss + got.recompute + wrong["not found"]) > ASKED_MIN and not got.local + got.peer:
        text = f"engines here have asked for {asked} blocks within an hour, and got none"
        yield Finding("no-hits", WARNING, text, "Who has a prompt? p2pkv lookup --model NAME --tokens -")
    if wrong["rejected"] or wrong["gone bad"]:
        text = (
            f"{wrong['rejected']} blocks of peers and {wrong['gone bad']} of this node had wrong bytes within an hour"
        )
        todo = "The log names the nodes (grep checksum). Test their memory and network cards; no engine got the blocks."
        yield Finding("blocks-rejected", ERROR, text, todo)
    if agent.sources.not_asked:
        text = f"{agent.sources.not_asked} peers do not answer pulls, and are not asked until they do"
        yield Finding("pulls-failing", ERROR, text, CLUSTER)
    failed = Counter({why: count for why, count in wrong.items() if why.startswith(FAILED)})
    if failed.total() > max(BLOCKS_MIN, FAILING_SHARE * wrong["came"]):
        [(most, _)] = failed.most_common(1)
        text = (
            f"{failed.total()} blocks asked of peers have not come within an hour, {wrong['came']} have; "
            f"mostly: {most.removeprefix(FAILED)}"
        )
        yield Finding("pulls-failing", WARNING, text, CLUSTER)
    dropped = Counter({cause: wrong[NOT_SAVED + cause] for cause in CAUSES})
    if dropped.total():
        [(most, _)] = dropped.most_common(1)
        text = f"{dropped.total()} blocks were not saved from HBM in the last hour, mostly because {CAUSES[most]}"
        level = WARNING if dropped.total() > BLOCKS_MIN else NOTE
        yield Finding("saves-dropped", level, text, "See p2pkv_hbm_dropped_saves_total for all causes.")
    seconds = min(time.monotonic() - agent.started_at, STEP_S * STEPS_MAX)
    evicted, blocks = wrong["evicted"], agent.store.stats().blocks_live
    if evicted > BLOCKS_MIN and (stay_s := blocks * seconds / evicted) < STAY_S:
        text = f"the arena is full, and blocks go after {stay_s:.0f} s"
        yield Finding("arena-full", WARNING, text, "Give the agent more memory: store.capacity.")
    if wrong["no space"]:
        text = f"{wrong['no space']} blocks have found no room within an hour: readers held what could have gone"
        yield Finding("arena-full", NOTE, text, "Give the agent more memory: store.capacity.")


def few(names: Sequence[str], between: str = ", ") -> str:
    """The first of them, and how many more there are."""
    return between.join(names[:NAMED_MAX]) + (f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else "")
