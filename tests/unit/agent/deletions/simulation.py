"""A cell under virtual time. The replica, its gate and file and the roster are real, but nothing else."""

import asyncio
import contextlib
import inspect
import random
import selectors
from collections import Counter
from dataclasses import dataclass, field
from itertools import compress, product
from types import SimpleNamespace

import msgspec

from p2pkv.agent.deletions.ages import CLOCK_DRIFT
from p2pkv.agent.deletions.changes import Eviction, Gap
from p2pkv.agent.deletions.files import FILE, Mark
from p2pkv.agent.deletions.replica import Deletions, Restored
from p2pkv.connectors.link.deletions import DeletedBlocks
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.hashing import unpack_keys
from p2pkv.transport.base import CancelToken, PullRequest, PullResult
from p2pkv.wire.deletions import FEATURE, Appended, DeleteBlocks, EvictCaches, ReleaseLease
from p2pkv.wire.engine_deletions import WatchDeletions
from p2pkv.wire.eviction import Selection
from p2pkv.wire.peer import Address, NodeMetadata
from tests.unit.agent.nodes import BLUE, RED

NODES, STEPS = 4, 200
# Clients delete in the first two caches. Only an eviction of everything names the last two.
CACHES = [BLUE] * 4 + [RED] * 2 + [BLUE.replace(model="other"), BLUE.replace(tenant="green")]
CACHE_OF = {bytes([n]) * 16: cache for n, cache in enumerate(CACHES)}
KEYS = list(CACHE_OF)
DELETED_KEYS = KEYS[:-2]
FAULTS = ["pause", "partition", "heal", "clock", "keeper", "no keeper", "disk", "address", "state", "reboot", "empty"]
FAULTS += ["engine disconnects", "engine restarts"]
LAYOUTS = {cache.namespace: cache for cache in CACHES}


class Resurrected(AssertionError):
    """A node that has caught up has a deleted block."""


class RemovedUnnamed(AssertionError):
    """A node has removed a block of a tenant and model that no deletion has named."""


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
    mark: Mark = field(default_factory=lambda: Mark(1, "cell"))
    must_keep: set = field(default_factory=set)  # stored here after this node had applied all deletions
    removed: set = field(default_factory=set)  # the caches that have lost blocks

    async def erase(self, changes):
        for change in changes:
            if isinstance(change, Gap):
                self.must_keep -= set(keys_of(change))
            for key in keys_of(change):
                if self.blocks.pop(key, None) is not None:
                    self.removed.add(CACHE_OF[key])


def keys_of(change):
    if isinstance(change, DeleteBlocks):
        return change.keys
    return [key for key in KEYS if isinstance(change, Eviction) and change.covers(CACHE_OF[key])]


class Engine:
    """An engine for one cache, whose pages outlast its agents."""

    def __init__(self, node):
        self.node = node
        self.layout = node.rng.choice(CACHES)
        self.started_at = node.clock()
        self.position = {}
        self.pages = Medium()
        self.is_current = False

    def compute(self, key):
        """Compute a block, or hit it. A save follows unless a deletion is under way, which marks the page."""
        if CACHE_OF[key] == self.layout:
            self.pages.blocks.setdefault(key, len(self.node.world.issued))
            self._save()

    def _save(self):
        if self.is_current:
            self.node.memory.blocks = self.pages.blocks | self.node.memory.blocks

    async def follow(self, agent):
        """Hold one connection. Like a real engine, save all pages again once it has caught up."""
        connection = self.node.rng.getrandbits(32)
        responses = asyncio.Queue()

        def respond(due):
            self.is_current = False
            responses.put_nowait(due)

        try:
            while True:
                self.is_current = True
                age_s = self.node.clock() - self.started_at
                agent.engines.watch(connection, WatchDeletions([self.layout], self.position, age_s, True), respond)
                self._save()
                due = await responses.get()
                await self.node.delay()
                self._apply(due)
        finally:
            self.is_current = False
            agent.engines.forget(connection)

    def _apply(self, due):
        keys = {namespace: frozenset(unpack_keys(packed)) for namespace, packed in due.keys.items()}
        held = list(self.pages.blocks)
        for key in compress(held, DeletedBlocks(due.everything, keys).among(held)):
            del self.pages.blocks[key]
            self.pages.removed.add(CACHE_OF[key])
            self.node.world.counts["removed from engines"] += 1
        self.position = due.position


class Node:
    """A host with its tiers and its engine. It is the target and the network of its current agent."""

    def __init__(self, world, number, directory):
        self.world, self.rng, self.number, self.directory = world, world.rng, number, directory
        self.memory, self.disk, self.spare_disk = Medium(), Medium(), Medium()
        self.cell, self.port, self.side = SimpleNamespace(name="cell"), number, 0
        self.agent, self.serving, self.paused_until, self.tasks, self.handlers = None, False, 0.0, [], {}
        self.card = NodeMetadata(number, 1, Address("", 0), "", "", [], ["tcp"], features=[FEATURE])
        self.following = None
        self.boot()
        directory.mkdir()

    def boot(self):
        """Start a new monotonic clock, with its own offset and rate."""
        offset = self.rng.uniform(0, 1e6)
        rate = 1 + self.rng.uniform(-0.49, 0.49) * CLOCK_DRIFT
        self.boot_id = str(offset)
        self.clock = lambda: offset + rate * self.world.now()
        self.engine = Engine(self)

    def spawn(self, work):
        self.tasks.append(task := asyncio.ensure_future(work))
        return task

    async def delay(self):
        await asyncio.sleep(self.rng.expovariate(50))
        await asyncio.sleep(max(0, self.paused_until - self.world.now()))

    async def run(self):
        roster = Roster(None, restarted=False)
        self.agent = agent = Deletions(self, roster, self.directory, LAYOUTS.get, self.rng, self.boot_id, self.clock)
        agent.load()
        media = [
            Restored(medium.mark, {CACHE_OF[key] for key in medium.blocks}, medium.erase)
            for medium in (self.memory, self.disk)
        ]
        agent.restore(media)
        self.world.on_change(self)
        until, faults, peers = self.world.now() + 5, self.world.faults, self.reachable()
        known = [each.applied() for each in peers] if all(each.serving for each in peers) else []
        await agent.catch_up(self, media, lambda *_: self.world.now() < until)
        self.serving = True
        if known and faults == self.world.faults:  # it must have learned what all of its peers knew
            self.check(set.intersection(*known))
        while True:
            if self.following is None or self.following.done():
                self.following = self.spawn(self.engine.follow(agent))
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
        position = self.memory.mark.position
        return {n for n, (entry, _) in enumerate(self.world.issued) if position.get(entry.origin, 0) >= entry.number}

    def check(self, deletions):
        for medium in self.memory, self.disk, *[self.engine.pages] * self.engine.is_current:
            assert medium.must_keep <= medium.blocks.keys(), "a block that was stored again is lost"
            if unnamed := medium.removed - self.world.named:
                raise RemovedUnnamed(f"node {self.number} has removed blocks of {unnamed}")
            for key, born in medium.blocks.items():
                if any(n >= born and key in self.world.issued[n][1] for n in deletions):
                    raise Resurrected(f"node {self.number} has block {key[0]}")

    async def fetch(self, source, key):
        async def read():
            await source.delay()
            return (source.disk.blocks | source.memory.blocks).get(key) if source.serving else None

        await self.pull(source.number, key, read)

    async def pull(self, node, key, read):
        async def pull(request):
            born = await read()
            await asyncio.sleep(self.rng.expovariate(5))
            if born is not None:
                self.memory.blocks.setdefault(key, born)
                self.world.counts["fetched"] += 1
            return PullResult(b"\0", 0)

        request = PullRequest(node, CACHE_OF[key].namespace, [key], None, 10.0, None, CancelToken())
        await self.agent.gate.pull(SimpleNamespace(pull=pull), request)

    async def delete(self, deletion):
        log, next_entry = self.agent.log, type(self.agent.log).next_entry

        def record(content, layout):
            self.world.last_entries[asyncio.current_task()] = len(self.world.issued)
            self.world.issued.append((entry := next_entry(log, content, layout), keys_of(content)))
            for node in self.world.nodes.values():
                for medium in node.memory, node.disk, node.spare_disk:
                    medium.must_keep -= set(keys_of(content))
            return entry

        log.next_entry = record
        self.world.named.update(CACHE_OF[key] for key in keys_of(deletion))
        await self.agent.publish(deletion)
        self.world.returned.add(self.world.last_entries[asyncio.current_task()])

    # --- as the target

    async def apply(self, changes, arrival):
        await self.delay()
        await self.memory.erase(changes)
        await self.disk.erase(changes)
        self.world.counts["emptied"] += any(isinstance(change, Gap) and keys_of(change) for change in changes)
        return Appended()

    def record(self, mark):
        self.memory.mark = self.disk.mark = mark

    def has_lost_uploads(self):
        return False

    # --- as the network

    def reachable(self):
        nodes = (each for each in self.world.nodes.values() if each is not self and each.agent)
        # Side 0 reaches both others, which do not reach each other. Side 3 reaches only itself.
        return [each for each in nodes if self.side == each.side or self.side + each.side < 3]

    def view(self):
        card = msgspec.structs.replace(self.card, address=Address("127.0.0.1", self.port))
        state = PeerState.ALIVE if self.agent else PeerState.LEFT
        return PeerView(self.number, 1, card.address, state, 0, 0, 0, card, None, 0)

    def set_card(self, card):
        if card != self.card:
            self.card = card
            for other in self.world.nodes.values():
                if other is not self and other.agent:
                    other.agent.on_peer_change(self.view())

    def is_alone(self):
        return not self.reachable()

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

    node_class = Node
    kinds_of_faults = FAULTS
    quiet_s = 30

    def __init__(self, seed, directory, step_clock):
        self.rng, self.issued, self.counts, self.faults = random.Random(seed), [], Counter(), 0
        self.step_clock = step_clock
        self.named = set()
        self.last_entries = {}  # by the task of each deletion
        self.returned = set()  # the last entries of the deletions whose calls have returned
        self.evicts_everything = seed % 2  # which names every cache
        self.nodes = {n: self.node_class(self, n, directory / f"{seed}.{n}") for n in range(10, 10 + NODES)}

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
            await asyncio.sleep(self.quiet_s)
            for node in nodes:
                node.check(set(range(len(self.issued))) - lost)
            self.check_at_end()
        finally:
            for node in nodes:
                await node.kill()
        return self.counts

    def check_at_end(self):
        """Check what is not on the nodes."""

    def use(self, node):
        rng, key, action = self.rng, self.rng.choice(KEYS), self.rng.random()
        if action < 0.1:
            for key in KEYS:
                node.engine.compute(key)
        elif action < 0.3:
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
            key = rng.choice(DELETED_KEYS)
            cache = CACHE_OF[key]
            kinds = (
                DeleteBlocks(cache.namespace, [key]),
                ReleaseLease("", "a"),
                EvictCaches(1, Selection(cache.tenant, cache.model)),
                EvictCaches(1, Selection()),
            )
            node.spawn(node.delete(rng.choices(kinds, [12, 3, 1, self.evicts_everything])[0]))

    async def inject_fault(self, node):
        """Return the deletions whose only copy the fault may have destroyed."""
        rng, self.faults = self.rng, self.faults + 1
        fault = rng.choice(self.kinds_of_faults)
        self.counts[fault] += 1
        if fault == "pause":
            node.paused_until = self.now() + rng.uniform(0, 8)
        elif fault in ("partition", "heal"):
            node.side = rng.randrange(1, 4) * (fault == "partition")
        elif fault == "clock":
            self.step_clock(rng.uniform(-1e6, 1e6))
        elif fault.startswith("engine"):
            if node.following is not None:
                node.following.cancel()
            node.engine.is_current = False
            if fault == "engine restarts":
                node.engine = Engine(node)
        else:
            await node.kill()
        if fault == "no keeper":
            node.memory = Medium()
        elif fault == "reboot":
            node.memory = Medium()
            node.boot()
        elif fault == "empty":  # it returns younger than the deletions, and may not reach a peer at first
            node.memory = Medium()
            node.disk = Medium()
            node.side = rng.randrange(4)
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


def simulate(seed, directory, step_clock, world_class=World):
    """Run a seed, and return its statistics."""

    async def run():
        return await world_class(seed, directory, step_clock).run()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        try:
            return runner.run(run())
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
