"""Mixes loans, claims, late saves, staging, disks, leases, deletions and lost peers, and checks the rule of placement.

After each step, every copy that counts as spare must have its other copy, and must still count as spare if that other
copy is left. During each store, no last copy may go while a spare one stays. With disks, a block that an engine's crash
would lose must have a needed copy in the arena.

A home may later evict a prompt that others have borrowed, and does not tell them. That is the prompt's ordinary end.
"""

import contextlib
import random
from collections import Counter

import pytest

from p2pkv.agent.placement.copies import Copies, Reason
from p2pkv.agent.tiers.peer_disks import PeerDisks
from p2pkv_benchmarks.sim import virtual_time
from tests.unit.agent.placement.cell import Cell, Engine, Node

PROMPT_BLOCKS_MAX = 28
CONVERSATIONS = 24
STEPS = 250


class Model:
    def __init__(self, seed, *, has_disks):
        self.rng = random.Random(seed)
        self.cell = Cell(seed, self.watch_evictions, has_disks=has_disks)
        self.system_prompt = self.new_blocks(2)
        self.conversations = [self.system_prompt + self.new_blocks(6) for _ in range(CONVERSATIONS)]
        self.seen = Counter()
        self.keepers = {}  # by node and hash, the peers that had a block in memory when it was left to them
        self.leased = set()  # nodes and hashes
        self.deleted = set()
        self.lost_from_disks = set()
        for node in self.cell.nodes:
            self.watch_reasons(node)

    def new_blocks(self, count):
        return [self.rng.randbytes(8) for _ in range(count)]

    def reasons(self, node):
        hashes = node.in_arena()
        return dict(zip(hashes, map(Reason, node.store.core.reasons(node.namespace, hashes)), strict=True))

    # --- checks

    def watch_reasons(self, node):
        copies = node.placement.copies
        kept_by = copies.kept_by

        def checked_kept_by(reason, blocks):
            stored = blocks.select(node.store.present(node.namespace, blocks.hashes))
            self.seen[reason] += len(stored)
            if reason is Reason.PEER:
                in_memory = {peer: peer.in_memory() for peer in node.peers()}
                for block in stored.hashes:
                    self.keepers[node, block] = {peer for peer, held in in_memory.items() if block in held}
            if reason is Reason.PAGES and node.disk is not None:
                assert self.written().issuperset(stored.unpacked), "an engine's crash would lose the block"
            kept_by(reason, blocks)

        copies.kept_by = checked_kept_by

    def written(self):
        """Return the index keys on all disks, and those that a peer's disk has lost without telling the others."""
        return self.lost_from_disks.union(*(node.disk.blocks for node in self.cell.nodes))

    @contextlib.contextmanager
    def watch_evictions(self, node):
        before = self.reasons(node)
        yield
        after = self.reasons(node)
        evicted = before.keys() - after.keys()
        self.seen["spare copy evicted"] += sum(bool(before[block]) for block in evicted)
        if any(not before[block] for block in evicted):
            self.seen["last copy evicted"] += 1
            spare = [block for block, reasons in after.items() if reasons]
            is_being_read = node.store.spare_unevictable(node.namespace, spare)
            assert all(is_being_read), "a last copy went while a spare one stayed"

    def check_other_copies_exist(self, node):
        resident = node.engine.hashes(resident=True) if node.engine.is_late else set()
        for block, reasons in self.reasons(node).items():
            if Reason.PAGES in reasons:
                assert block in resident, "the page is gone or expiring"
            if Reason.DISK in reasons:
                assert 1 in node.disk.has(node.chain([block]).keys), "the disk has lost the block"
            if Reason.PEER in reasons:
                assert self.keepers[node, block], "no peer keeps the block"
            assert not (reasons and (node, block) in self.leased), "a leased block is evicted first"
            assert block not in self.deleted, "a deleted block is back"

    def check_spare_copies_stay_spare(self, node, before):
        """A request may evict a block and fetch it again, so only the other steps are compared."""
        resident = node.engine.hashes(resident=True) if node.engine.is_late else set()
        for block, reasons in self.reasons(node).items():
            earlier = before.get(block, Reason(0))
            if (node, block) in self.leased:
                continue
            if Reason.PAGES in earlier and block in resident and self.may_be_spare(node, block):
                assert Reason.PAGES in reasons, "a second copy counts as a last one"
            if Reason.DISK in earlier and 1 in node.disk.has(node.chain([block]).keys):
                assert Reason.DISK in reasons, "a second copy counts as a last one"

    def may_be_spare(self, node, block):
        return node.disk is None or bool(node.lower.written(node.chain([block])))

    def check_request(self, node, prompt):
        blocks = node.chain(prompt)
        reasons = self.reasons(node)
        written = set(node.lower.written(blocks).pick(prompt)) if node.disk else set(prompt)
        for block in prompt:
            may_be_spare = node.engine.is_late and block in written and (node, block) not in self.leased
            if may_be_spare and block in reasons:
                assert Reason.PAGES in reasons[block], "the arena keeps a copy of a page"
        self.check_crash_loses_nothing(node, prompt)

    def check_crash_loses_nothing(self, node, hashes):
        if node.disk is None or not node.engine.is_late:
            return
        reasons = self.reasons(node)
        blocks = node.chain(hashes)
        known_on_disk = node.lower.written(blocks)
        assert self.written().issuperset(blocks.pick(known_on_disk).unpacked), "no disk has had the block"
        for index, block in enumerate(hashes):
            if index not in known_on_disk:
                assert block in reasons, "an engine's crash would lose the block"
                assert Reason.PAGES not in reasons[block], "an unwritten block is evicted first"
                assert blocks.unpacked[index] in node.disk.queued, "the block does not reach a disk"

    # --- steps

    async def serve(self, node):
        number = self.rng.randrange(CONVERSATIONS)
        prompt = self.conversations[number] + self.new_blocks(self.rng.randint(1, 5))
        if len(prompt) > PROMPT_BLOCKS_MAX:
            prompt = self.system_prompt + self.new_blocks(6)
        self.conversations[number] = prompt
        self.deleted.difference_update(prompt)

        own = await node.engine.hit(prompt)
        node.placement.pages.unmark(node.namespace, prompt[:own])
        if node.engine.is_late:
            node.late.on_prefix_hit(node.engine, node.namespace, prompt[:own])
        node.peer_disks.on_lookup(node.chain(prompt))
        found = await node.look_up(prompt)
        self.stage(node, prompt[own:found])
        node.read(prompt[own:found])
        await node.engine.fill(prompt, is_reported=self.rng.random() < 0.9)
        self.check_request(node, prompt)

    def stage(self, reader, hashes):
        """Have peers copy the blocks that no arena has from their pages or disks."""
        for block in hashes:
            if any(block in node.in_arena() for node in self.cell.nodes):
                continue
            keys = reader.chain([block]).keys
            holder = next((peer for peer in reader.peers() if 1 in self.holds(peer, keys, block)), None)
            if holder is not None:
                holder.put([block])
                holder.placement.on_staged(holder.chain([block]))

    def holds(self, node, keys, block):
        return bytes([block in node.engine.hashes()]) + (node.disk.has(keys) if node.disk else b"")

    async def switch(self, node):
        node.engine.is_late = not node.engine.is_late or self.rng.random() < 0.5
        node.placement.shortage.is_short = node.engine.is_late
        await node.engine.report()

    async def expire(self, node):
        await node.engine.report(expiring=list(node.engine.pages)[: self.rng.randint(1, 16)])

    async def store_batch(self, node):
        prompt = self.new_blocks(self.rng.randint(4, 16))
        await node.look_up(prompt)
        node.save_blocks(prompt)

    async def write(self, node):
        if node.disk is not None:
            node.write_to_disk()

    async def lose_from_disk(self, node):
        if node.disk is not None:
            staged = [block for block, reasons in self.reasons(node).items() if Reason.DISK in reasons]
            lost = self.rng.choice(self.conversations)[3:] + staged[::2]
            self.lost_from_disks.update(node.disk.blocks.intersection(node.chain(lost).unpacked))
            node.lose_from_disk(lost)

    async def pause_disk(self, node):
        if node.disk is not None:
            node.disk.writable = not node.disk.writable or self.rng.random() < 0.5

    async def recheck(self, node):
        """Do what a node does once a minute."""
        if node.disk is None or not node.engine.is_late:
            return
        await node.late.recheck(node.engine)
        resident = node.chain(sorted(node.engine.hashes(resident=True) - self.deleted))
        kept = resident.select(node.eviction.pooled(node.namespace).tracks(resident))
        postponed = set(node.lower.postponed(kept).pick(kept.hashes))
        self.check_crash_loses_nothing(node, [block for block in kept.hashes if block not in postponed])

    async def lease(self, node):
        prompt = self.rng.choice(self.conversations)
        released = [block for holder, block in self.leased if holder is node]
        node.store.core.retain(node.namespace, released, False)
        self.leased.difference_update((node, block) for block in released)
        stored = node.store.core.retain(node.namespace, prompt, True)
        self.leased.update((node, block) for block, is_stored in zip(prompt, stored, strict=True) if is_stored)

    async def delete(self, _):
        blocks = self.rng.choice(self.conversations)[len(self.system_prompt) :]
        self.deleted.update(blocks)
        for node in self.cell.nodes:
            node.placement.pages.delete(node.chain(blocks).keys)
            node.store.delete_range(node.namespace, blocks)
            self.leased.difference_update((node, block) for block in blocks)
            if node.disk is not None:
                self.lost_from_disks.update(node.disk.blocks.intersection(node.chain(blocks).unpacked))
                node.lose_from_disk(blocks)
            node.announce(blocks)

    async def crash_engine(self, node):
        only_in_pages = node.engine.hashes(resident=True).difference(node.in_arena()) if node.engine.is_late else ()
        node.engine.crash()
        for (_, block), keepers in self.keepers.items():
            if block in only_in_pages and 1 in node.eviction.pool_advisor.tracks(node.chain([block])):
                keepers.discard(node)
        node.engine = Engine(node)

    async def lose_peer(self, node):
        self.seen["spare copies at a peer's loss"] += sum(
            bool(reasons & ~Reason.PEER) for peer in node.peers() for reasons in self.reasons(peer).values()
        )
        await node.pool.stop()
        self.lost_from_disks.update(node.disk.blocks if node.disk else ())
        self.cell.index.remove_node(node.number)
        self.cell.nodes[node.number] = Node(self.cell, node.number)
        self.watch_reasons(self.cell.nodes[node.number])
        for keepers in self.keepers.values():
            keepers.discard(node)
        for peer in self.cell.nodes[node.number].peers():
            peer.pool.on_peer_gone(node.number)

    async def run(self):
        weights = {
            self.serve: 60,
            self.write: 15,
            self.switch: 5,
            self.expire: 5,
            self.store_batch: 5,
            self.lease: 2,
            self.delete: 2,
            self.lose_from_disk: 3,
            self.pause_disk: 3,
            self.recheck: 5,
            self.crash_engine: 2,
            self.lose_peer: 1,
        }
        for _ in range(STEPS):
            self.cell.now += 1
            [step] = self.rng.choices(list(weights), list(weights.values()))
            before = {node: self.reasons(node) for node in self.cell.nodes}
            await step(self.rng.choice(self.cell.nodes))
            await self.cell.settle()
            for node in self.cell.nodes:
                node.pool.tick()
                self.check_other_copies_exist(node)
                if step != self.serve:
                    self.check_spare_copies_stay_spare(node, before.get(node, {}))
                self.seen["claims"] += node.pool.stats.claimed_prompts
                self.seen["loans"] += node.pool.stats.borrowed_prompts
        return self.seen


def run(seeds, *, has_disks):
    async def run_one(seed):
        return await Model(seed, has_disks=has_disks).run()

    return sum((virtual_time.run(run_one(seed)) for seed in seeds), Counter())


MANY_SEEDS = pytest.param(range(3, 60), marks=[pytest.mark.long, pytest.mark.timeout(600)])


@pytest.mark.parametrize("seeds", [range(3), MANY_SEEDS], ids=["few", "many"])
@pytest.mark.parametrize("has_disks", [False, True])
def test_spare_copies_have_another_copy_and_go_first(has_disks, seeds):
    seen = run(seeds, has_disks=has_disks)
    events = {"claims", "loans", "spare copy evicted", "last copy evicted", "spare copies at a peer's loss"}
    reasons = {Reason.PEER, Reason.PAGES, Reason.DISK} if has_disks else {Reason.PEER, Reason.PAGES}
    assert seen.keys() == events | reasons


FAULTS = {
    "a lost peer ends every reason": (
        Copies,
        "on_peer_lost",
        lambda copies: copies._core.clear_reasons(~Reason(0)),
        "a second copy counts as a last one",
    ),
    "a lost peer is ignored": (Copies, "on_peer_lost", lambda copies: None, "no peer keeps the block"),
    "a disk's loss is ignored": (Copies, "on_left_disk", lambda copies, keys: None, "the disk has lost the block"),
    "expiry is ignored": (Copies, "keep", lambda copies, blocks: None, "the page is gone or expiring"),
    "a former home is trusted": (
        PeerDisks,
        "postpone_writes",
        PeerDisks.on_confirmed,
        "crash would lose the block|no disk has had the block",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_model_notices_a_fault(monkeypatch, name):
    owner, method, fault, message = FAULTS[name]
    monkeypatch.setattr(owner, method, fault)
    with pytest.raises(AssertionError, match=message):
        run(range(20), has_disks=True)
