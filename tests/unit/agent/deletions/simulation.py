"""A cell under virtual time. The replica, its gate and file and the roster are real, but not tiers or links."""

import asyncio
import contextlib
import inspect
import random
import selectors
from collections import Counter
from dataclasses import dataclass, field
from itertools import product
from types import SimpleNamespace

from p2pkv.agent.deletions.files import FILE, Mark
from p2pkv.agent.deletions.log import Gap, Stream
from p2pkv.agent.deletions.replica import Deletions, Restored
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.transport.base import CancelToken, PullRequest, PullResult
from p2pkv.wire.deletions import FEATURE, Appended, DeleteBlocks, EvictCaches, ReleaseLease
from p2pkv.wire.eviction import Selection
from p2pkv.wire.peer import Address, NodeMetadata
from tests.unit.agent.nodes import BLUE

NODES, STEPS = 4, 200
KEYS = [bytes([n]) * 16 for n in range(6)]
NAMESPACE = BLUE.namespace


class Resurrected(AssertionError):
    """A node that has caught up has a deleted block."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that advances its clock instead of waiting, and has no threads."""

    def __init__(self):
        self.now, selector = 0.0, selectors.SelectSelector()
        selector.select = self._advance
        super().__init__(selector)

    def _advance(self, timeout):
        self.now += timeout
        return []

    def time(self):
        return self.now

    def run_in_executor(self, _, function):
        (done := self.create_future()).set_result(function())
        return done


@dataclass
class Medium:
    """Memory or a disk. Each block has the number of deletions that the cell had issued when it was computed."""

    blocks: dict = field(default_factory=dict)
    position: dict = field(default_factory=dict)
    must_keep: set = field(default_factory=set)  # stored here after this node had applied all deletions

    async def erase(self, changes):
        for change in changes:
            if change == Gap(Stream.BLOCKS):
                self.must_keep.clear()
            for key in keys_of(change):
                self.blocks.pop(key, None)


def keys_of(change):
    if isinstance(change, DeleteBlocks):
        return change.keys
    return KEYS if isinstance(change, EvictCaches) or change == Gap(Stream.BLOCKS) else []


class Node:
    """A host with its tiers. It is the target and the network of its current agent."""

    def __init__(self, world, number, directory):
        self.world, self.rng, self.number, self.directory = world, world.rng, number, directory
        self.memory, self.disk, self.spare_disk = Medium(), Medium(), Medium()
        self.cell, self.port, self.side = SimpleNamespace(name="cell"), number, 0
        self.agent, self.serving, self.paused_until, self.tasks, self.handlers = None, False, 0.0, [], {}
        directory.mkdir()

    def spawn(self, work):
        self.tasks.append(task := asyncio.ensure_future(work))
        return task

    async def delay(self):
        await asyncio.sleep(self.rng.expovariate(50))
        await asyncio.sleep(max(0, self.paused_until - self.world.now()))

    async def run(self):
        roster = Roster(None, restarted=False)
        self.agent = agent = Deletions(self, roster, self.directory, lambda _: BLUE, self.rng, self.world.now)
        agent.file.load()
        self.world.on_change(self)
        media = [
            Restored("", Stream.BLOCKS, Mark(1, "cell", m.position), not m.blocks, m.erase)
            for m in (self.memory, self.disk)
        ]
        until, faults, peers = self.world.now() + 5, self.world.faults, self.reachable()
        known = [each.applied() for each in peers] if all(each.serving for each in peers) else []
        await agent.catch_up(self, media, lambda *_: self.world.now() < until)
        self.serving = True
        if known and faults == self.world.faults:  # it must have learned what all of its peers knew
            self.check(set.intersection(*known))
        while True:
            await asyncio.sleep(1)
            await self.delay()
            roster.update(self.peers())
            agent.tick()

    async def kill(self):
        agent, self.agent, self.serving, self.paused_until = self.agent, None, False, 0.0
        for task in (tasks := self.tasks):
            task.cancel()
        self.tasks = []
        if agent is not None:
            await agent.stop()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        self.world.on_change(self)

    def applied(self):
        position = self.memory.position
        return {n for n, (entry, _) in enumerate(self.world.issued) if position.get(entry.origin, 0) >= entry.number}

    def check(self, deletions):
        for medium in self.memory, self.disk:
            assert medium.must_keep <= medium.blocks.keys(), "a block that was stored again is lost"
            for key, born in medium.blocks.items():
                if any(n >= born and key in self.world.issued[n][1] for n in deletions):
                    raise Resurrected(f"node {self.number} has block {key[0]}")

    async def fetch(self, source, key):
        async def pull(request):
            await source.delay()
            born = (source.disk.blocks | source.memory.blocks).get(key) if source.serving else None
            await asyncio.sleep(self.rng.expovariate(5))
            if born is not None:
                self.memory.blocks.setdefault(key, born)
                self.world.counts["fetched"] += 1
            return PullResult(b"\0", 0)

        request = PullRequest(source.number, NAMESPACE, [key], None, 10.0, None, CancelToken())
        await self.agent.gate.pull(SimpleNamespace(pull=pull), request)

    async def delete(self, deletion):
        log, next_entry = self.agent.log, type(self.agent.log).next_entry

        def record(content):
            self.world.issued.append((entry := next_entry(log, content), keys_of(content)))
            return entry

        log.next_entry = record
        for node in self.world.nodes.values():
            for medium in node.memory, node.disk, node.spare_disk:
                medium.must_keep -= set(keys_of(deletion))
        await self.agent.publish(deletion)

    # --- as the target

    async def apply(self, changes, *, late):
        await self.delay()
        await self.memory.erase(changes)
        await self.disk.erase(changes)
        self.world.counts["emptied"] += Gap(Stream.BLOCKS) in changes
        return Appended()

    def record(self, mark):
        self.memory.position = self.disk.position = mark.position

    # --- as the network

    def reachable(self):
        nodes = (each for each in self.world.nodes.values() if each is not self and each.agent)
        # Side 0 reaches both others, which do not reach each other. Side 3 reaches only itself.
        return [each for each in nodes if self.side == each.side or self.side + each.side < 3]

    def view(self):
        card = NodeMetadata(self.number, 1, Address("127.0.0.1", self.port), "", "", [], ["tcp"], features=[FEATURE])
        state = PeerState.ALIVE if self.agent else PeerState.LEFT
        return PeerView(self.number, 1, card.address, state, 0, 0, 0, card, None, 0)

    def peers(self):
        return [each.view() for each in self.reachable()]

    def peer(self, node):
        return self.world.nodes[node].view()

    def card_of(self, node):
        return self.peer(node).card

    def live_with(self, feature):
        return self.peers() if feature == FEATURE else []

    def label(self, node):
        return str(node)

    def on(self, kind, handler):
        self.handlers[kind] = handler

    async def call(self, node, request, _, timeout_s):
        async def answer():
            await other.delay()
            with contextlib.suppress(P2PKVError):
                response = other.handlers[type(request)](None, request)
                return await response if inspect.isawaitable(response) else response

        if (other := self.world.nodes[node]) in self.reachable():
            await asyncio.wait([answering := other.spawn(answer())], timeout=timeout_s)
            await self.delay()
            if answering.done() and not answering.cancelled() and answering.result() is not None:
                return answering.result()
        raise DeadlineExceeded("no response")


class World:
    """One run. ``step_clock`` moves the wall clock."""

    def __init__(self, seed, directory, step_clock):
        self.rng, self.issued, self.counts, self.faults = random.Random(seed), [], Counter(), 0
        self.step_clock = step_clock
        self.nodes = {n: Node(self, n, directory / f"{seed}.{n}") for n in range(10, 10 + NODES)}

    def now(self):
        return asyncio.get_running_loop().time()

    def on_change(self, node):
        self.faults += 1
        for other in self.nodes.values():
            if other is not node and other.agent:
                other.agent.on_peer_change(node.view())

    async def run(self):
        nodes, lost = list(self.nodes.values()), set()
        try:
            for _ in range(STEPS):
                node = self.rng.choice(nodes)
                if not node.tasks:
                    if self.rng.random() < 0.3:
                        node.spawn(node.run())
                elif self.rng.random() < 0.2:
                    lost |= await self.inject_fault(node)
                elif node.serving and node.paused_until <= self.now():
                    self.use(node)
                await asyncio.sleep(self.rng.expovariate(self.rng.choice([2, 50])))
                self.faults += any(each.paused_until > self.now() - 1 for each in nodes)
                for each in filter(lambda each: each.serving, nodes):
                    each.check(each.applied())
            for node in nodes:
                node.side, self.faults = 0, self.faults + 1
                node.tasks or node.spawn(node.run())
            await asyncio.sleep(30)
            for node in nodes:
                node.check(set(range(len(self.issued))) - lost)
        finally:
            for node in nodes:
                await node.kill()
        return self.counts

    def use(self, node):
        rng, key, action = self.rng, self.rng.choice(KEYS), self.rng.random()
        if action < 0.3:
            node.memory.blocks.setdefault(key, len(self.issued))
            if len(node.applied()) == len(self.issued):
                node.memory.must_keep.add(key)
                self.counts["stored again"] += any(key in keys for _, keys in self.issued)
        elif action < 0.45:
            source, destination = rng.sample([node.memory, node.disk], 2)
            destination.blocks = source.blocks | destination.blocks
        elif action < 0.8:
            for source, key in product(node.reachable(), rng.sample(KEYS, 3)):
                node.spawn(node.fetch(source, key))
        else:
            kinds = DeleteBlocks(NAMESPACE, [key]), ReleaseLease("", "a"), EvictCaches(1, Selection())
            node.spawn(node.delete(rng.choices(kinds, [12, 3, 1])[0]))

    async def inject_fault(self, node):
        """Return the deletions whose only copy the fault may have destroyed."""
        rng, self.faults = self.rng, self.faults + 1
        fault = rng.choice(["pause", "partition", "heal", "clock", "keeper", "no keeper", "disk", "address", "state"])
        self.counts[fault] += 1
        if fault == "pause":
            node.paused_until = self.now() + rng.uniform(0, 8)
        elif fault in ("partition", "heal"):
            node.side = rng.randrange(1, 4) * (fault == "partition")
        elif fault == "clock":
            self.step_clock(rng.uniform(-1e6, 1e6))
        else:
            await node.kill()
        if fault == "no keeper":
            node.memory = Medium()
        elif fault == "disk":
            node.disk, node.spare_disk = node.spare_disk, node.disk
        elif fault == "address":
            other = rng.choice(list(self.nodes.values()))
            node.port, other.port = other.port, node.port
        elif fault == "state" and (file := node.directory / FILE).exists():
            file.write_bytes(file.read_bytes()[: rng.randrange(file.stat().st_size + 1)])
            node.memory.must_keep.clear()
            others = [each.applied() for each in self.nodes.values() if each is not node and each.serving]
            return set(range(len(self.issued))).difference(*others)
        return set()


def simulate(seed, directory, step_clock):
    """Run a seed, and return its statistics."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        try:
            return runner.run(World(seed, directory, step_clock).run())
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
