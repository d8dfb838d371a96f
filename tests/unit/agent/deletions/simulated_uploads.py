"""The simulated cell with shared storage, which completes some uploads after their writers have lost them.

All agents reach each other, and the first never fails. Otherwise no running agent might know of a lost writer.
"""

import asyncio
import dataclasses

import msgspec

from p2pkv.agent.deletions import late_uploads
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.fetch.plan import SHARED_NODE
from p2pkv.gossip.views import PeerState
from p2pkv.wire.deletions import FEATURE, DeleteBlocks
from tests.unit.agent.deletions.simulation import CACHE_OF, KEYS, Node, Resurrected, World, keys_of


class StillUnread(AssertionError):
    """A node keeps refusing objects, although all uploads have landed long ago."""


class Writer(Node):
    """A node that uploads its blocks, and reads those of others."""

    def __init__(self, world, number, directory):
        super().__init__(world, number, directory)
        self.card = msgspec.structs.replace(self.card, features=[FEATURE, SHARED])
        self.uploads = {}  # the key of each that this run waits for
        self.failed_at = -late_uploads.UPLOAD_S

    async def run(self):
        self.card = msgspec.structs.replace(self.card, instance=self.rng.getrandbits(32))
        self.uploads = {}
        self.failed_at = -late_uploads.UPLOAD_S
        await super().run()

    def view(self):
        view = super().view()
        return view if self.agent else dataclasses.replace(view, state=PeerState.UNREACHABLE)

    def upload(self, key):
        async def land(born, delay_s):
            await asyncio.sleep(delay_s)
            self.world.bucket[key] = born
            self.world.counts["landed late"] += self.world.is_deleted(key, born)

        async def wait(landing):
            _, unfinished = await asyncio.wait([landing], timeout=timeout_s)
            if unfinished:
                self.failed_at = self.world.now()

        timeout_s = 0.1 if self.world.has_timeouts else late_uploads.UPLOAD_S
        delay_s = self.rng.uniform(0, late_uploads.UPLOAD_S / 2)
        self.world.landings.append(landing := asyncio.ensure_future(land(self.memory.blocks[key], delay_s)))
        self.uploads[self.spawn(wait(landing))] = key

    async def read(self, key):
        async def source():
            await self.delay()
            return self.world.bucket.get(key)

        await self.pull(SHARED_NODE, key, source)

    async def apply(self, changes, arrival):
        result = await super().apply(changes, arrival)
        keys = {key for change in changes for key in keys_of(change)}
        if uploads := [upload for upload, key in self.uploads.items() if key in keys]:
            await asyncio.wait(uploads)
        await self.sweep(changes)
        return result

    def has_lost_uploads(self):
        return self.world.now() - self.failed_at < late_uploads.UPLOAD_S

    async def sweep(self, changes):
        for change in changes:
            for key in keys_of(change):
                self.world.bucket.pop(key, None)
        return True

    def check(self, deletions):
        """A deletion holds only if its call has returned, because that may take a second entry."""
        super().check(deletions & self.world.returned)


class WorldWithUploads(World):
    node_class = Writer
    kinds_of_faults = ("pause", "keeper", "no keeper")

    def __init__(self, seed, directory, step_clock):
        super().__init__(seed, directory, step_clock)
        self.bucket = {}
        self.interrupted = None
        self.landings = []
        self.has_timeouts = seed % 3 == 0  # which would hide the other faults
        self.quiet_s = 3 * late_uploads.UPLOAD_S + 30

    def is_deleted(self, key, born):
        return any(n >= born and key in self.issued[n][1] for n in self.returned)

    async def run(self):
        first = self.nodes[min(self.nodes)]
        first.spawn(first.run())
        await asyncio.sleep(6)
        return await super().run()

    def use(self, node):
        action = self.rng.random()
        if action < 0.2:
            if node.memory.blocks and len(node.applied()) == len(self.issued):
                key = self.rng.choice(sorted(node.memory.blocks))
                node.upload(key)
                if self.rng.random() < 0.5:
                    self.interrupted = node, key
        elif action < 0.5:
            for key in KEYS:
                node.spawn(node.read(key))
        else:
            super().use(node)

    async def inject_fault(self, node):
        """Usually kill a writer just before or after the deletion of a block that it has uploaded."""
        writer, key = self.interrupted or (node, None)
        self.interrupted = None
        deleters = [each for each in self.nodes.values() if each.serving and each is not writer]
        if writer.number == min(self.nodes) or not deleters or self.has_timeouts:
            return set()
        if key is None:
            return await super().inject_fault(node) if self.rng.random() < 0.1 else set()
        deleter = self.rng.choice(deleters)
        kills_first = self.rng.random() < 0.5
        if kills_first:
            await writer.kill()
        deleter.spawn(deleter.delete(DeleteBlocks(CACHE_OF[key].namespace, [key])))
        if not kills_first:
            await asyncio.sleep(0.2)
            await writer.kill()
        self.faults += 1
        return set()

    def check_at_end(self):
        for key, born in self.bucket.items():
            if self.is_deleted(key, born):
                raise Resurrected(f"shared storage has block {key[0]}")
        if any(node.agent.late_uploads for node in self.nodes.values()):
            raise StillUnread
