"""Seeded traffic of chats and batch jobs, and a disk without I/O that serves it with the agent's own bookkeeping."""

import itertools
import random
from collections import Counter, OrderedDict
from typing import NamedTuple

from p2pkv import _native
from p2pkv.agent.placement.disk_share import RETURNED_SHARE_MAX
from p2pkv.agent.placement.reuse_history import NewBlocks, ReuseHistory
from p2pkv.index.chain import Chain
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import PromptWalk
from p2pkv.store.base import LeaseLimits
from p2pkv.types import Layout, Tier

DISK_BLOCKS = 2048
ARENA_BLOCKS = DISK_BLOCKS // 8
PROMPT_BLOCKS = 16
QUOTA_DISKS = 8
"""A quota asks each disk for as many victims as it needs from all of them."""
CHATS = Layout(model="chats", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=4096)


class Request(NamedTuple):
    """``known`` is the number of blocks that an endless cache would hit. Only a request with a ``kind`` counts."""

    kind: str
    hashes: list[bytes]
    known: int
    layout: Layout = CHATS


class Traffic:
    """Builds a list of requests. Sizes are fractions of the disk. A batch job asks ``questions`` per document."""

    def __init__(self, seed=1, system_blocks=0, batch_layout=CHATS, questions=1):
        self._questions = questions
        self.requests = []
        self.random = random.Random(seed)
        self._system = self._new_blocks(system_blocks)
        self._batch_layout = batch_layout
        self._batch_blocks_due = 0.0

    def _new_blocks(self, count):
        return [self.random.randbytes(16) for _ in range(count)]

    def first_turn(self):
        chat = self._system + self._new_blocks(PROMPT_BLOCKS)
        self.requests.append(Request("", list(chat), 0))
        return chat

    def turn(self, chat, kind="", growth=0):
        known = len(chat)
        chat += self._new_blocks(growth)
        self.requests.append(Request(kind, list(chat), known))

    def chats(self, size):
        """Start chats that return at once, and return them."""
        chats = []
        for _ in range(int(size * DISK_BLOCKS / PROMPT_BLOCKS)):
            chats.append(self.first_turn())
            self.turn(chats[-1])
        return chats

    def batch(self, size):
        self._batch_blocks_due += size * DISK_BLOCKS * CHATS.block_bytes / self._batch_layout.block_bytes
        while self._batch_blocks_due >= PROMPT_BLOCKS:
            self._batch_blocks_due -= PROMPT_BLOCKS
            document = self._system + self._new_blocks(PROMPT_BLOCKS - self._questions)
            for number in range(self._questions):
                kind = "next question" if number else ""
                self.requests.append(Request(kind, document + self._new_blocks(1), len(document), self._batch_layout))

    def rounds(self, chats, count, *, batch=0.0, growth=0, kind="later turn"):
        for _ in range(count):
            for chat in chats:
                self.turn(chat, kind, growth)
                self.batch(batch / len(chats))

    def new_chats(self, count, *, distance, batch_share=0.0, chats=()):
        """Start chats that have two turns, with ``distance`` of other prompts between them. Others may go on."""
        step = PROMPT_BLOCKS / DISK_BLOCKS
        batch = step * batch_share / (1 - batch_share)
        waiting = []
        others = itertools.cycle(chats)
        for _ in range(count):
            waiting.append(self.first_turn())
            self.batch(batch)
            if len(waiting) * (2 * step + batch) > distance:
                self.turn(waiting.pop(0), "second turn")
            if chats:
                self.turn(next(others), "later turn")

    def sessions(self, size, count):
        """Run sessions of four turns on average, most of which return in a fixed order. New ones replace them."""
        chats = [self.first_turn() for _ in range(int(size * DISK_BLOCKS / (PROMPT_BLOCKS + 3)))]
        for number in range(count):
            at = number % len(chats) if self.random.random() < 0.9 else self.random.randrange(len(chats))
            if self.random.random() < 0.25:
                chats[at] = self.first_turn()
            else:
                is_second = len(chats[at]) == len(self._system) + PROMPT_BLOCKS
                self.turn(chats[at], "second turn" if is_second else "later turn", growth=1)


def chats_beside_batch(traffic):
    traffic.rounds(traffic.chats(0.45), 4, batch=1.5)


def growing_chats_beside_batch(traffic):
    traffic.rounds(traffic.chats(0.25), 6, batch=1.5, growth=2)


def chats_pause_during_batch(traffic):
    chats = traffic.chats(0.45)
    traffic.batch(5)
    traffic.rounds(chats, 1)


def large_chats_beside_batch(traffic):
    chats = traffic.chats(0.7)
    traffic.rounds(chats, 2, batch=1.5, kind="")
    traffic.rounds(chats, 3, batch=1.5)


def new_chats_beside_batch(traffic):
    traffic.new_chats(200, distance=0.4, batch_share=0.8, chats=traffic.chats(0.25))


def slow_new_chats_beside_batch(traffic):
    traffic.new_chats(400, distance=0.85, batch_share=0.6)


def new_chats_after_ended_ones(traffic):
    traffic.chats(1.2)
    traffic.new_chats(400, distance=0.85, batch_share=0.6)


def established_chats_beside_batch(traffic):
    chats = traffic.chats(0.25)
    traffic.rounds(chats, 2, kind="")
    traffic.rounds(chats, 5, batch=1.5, growth=1)


def established_chats_pause_during_batch(traffic):
    chats = traffic.chats(0.25)
    traffic.rounds(chats, 2, kind="")
    traffic.batch(4)
    traffic.rounds(chats, 1)


def sessions_fill_the_disk(traffic):
    traffic.sessions(0.9, 1500)


def sessions_after_ended_ones(traffic):
    traffic.chats(1.2)
    traffic.sessions(0.9, 1500)


def hit_rates(requests, serve):
    """Return each kind's hit rate in percent. ``serve`` handles a request, and returns the length of its hit."""
    hits = Counter()
    known = Counter()
    for request in requests:
        hits[request.kind] += min(serve(request), request.known)
        known[request.kind] += request.known
    return {kind: 100 * hits[kind] / known[kind] for kind in known if kind}


class SimulatedDisk:
    """A disk's metadata store on a node whose arena only spares it reads. With a ``share_max`` of 0, it is plain LRU.

    Attributes:
        quota_blocks: if set, the limit for the namespace of each request.
    """

    def __init__(self, share_max=RETURNED_SHARE_MAX, blocks=DISK_BLOCKS):
        capacity_bytes = blocks * CHATS.block_bytes
        limits = LeaseLimits()
        self.core = _native.Store(
            capacity_bytes=capacity_bytes,
            extent_bytes=32 * CHATS.block_bytes,
            evict=True,
            ttl_min_s=limits.ttl_min_s,
            ttl_max_s=limits.ttl_max_s,
            leases_max=limits.leases_max,
            leases_per_holder_max=limits.leases_max,
            bytes_per_holder_max=capacity_bytes,
            pinned_bytes_max=capacity_bytes,
        )
        self.core.resist_scans(int(share_max * capacity_bytes))
        self.quota_blocks = None
        self.moved_blocks = 0
        self._index = PrefixIndex(max_nodes=1)
        self._history = ReuseHistory(self._index, NewBlocks(ARENA_BLOCKS, lambda namespace: 1, lambda: 0.0))
        self._in_arena = OrderedDict()
        self._prompts = PromptOrder()
        self._clock = itertools.count()

    def serve(self, request):
        layout = request.layout
        namespace = layout.namespace
        self.core.open(namespace, layout.block_bytes, layout.block_bytes)
        prompt = Chain.of(namespace, request.hashes)
        hit = (self.core.present(namespace, prompt.hashes) + b"\0").index(0)
        self._prompts.record(prompt)
        self._history.on_lookup(prompt)
        self._read(prompt, hit)
        self.core.touch(namespace, prompt.hashes[:hit], next(self._clock))
        for block in prompt.hashes[hit:]:
            slots, _ = self.core.reserve_range(namespace, [block], next(self._clock), self._move)
            self.core.commit_range(slots, bytes(16), next(self._clock))
        for walked in PromptWalk(self._prompts, lambda: [layout]).prompts(namespace, prompt.hashes):
            for part in walked.prefix_through(self._history.confirmed):
                self.core.mark_returned(*part, next(self._clock))
            for part in walked.prefix_through(self._history.marked):
                self.core.mark_returned(*part, next(self._clock), tentative=True)
        self.core.touch(namespace, prompt.hashes, next(self._clock))
        if self.quota_blocks is not None:
            excess = max(0, self.core.count(namespace) - self.quota_blocks)
            candidates = self.core.evictable(namespace, QUOTA_DISKS * excess).hashes()
            self.core.delete_range(namespace, candidates[:excess])
        self._publish()
        return hit

    def _read(self, prompt, hit):
        from_disk = prompt[:hit].select(bytes(key not in self._in_arena for key in prompt.unpacked[:hit]))
        self._history.mark(from_disk, len(from_disk))
        for key in reversed(prompt.unpacked):
            self._in_arena[key] = None
            self._in_arena.move_to_end(key)
        while len(self._in_arena) > ARENA_BLOCKS:
            self._in_arena.popitem(last=False)

    def _move(self, moves):
        for block, slot in moves:
            self.moved_blocks += self.core.commit_move(block, slot)

    def _publish(self):
        changes = self.core.take_changes()
        if changes is not None:
            gone, added, _ = changes
            self._index.apply(0, gone, Tier.GONE)
            self._index.apply(0, added, Tier.SSD)
            self._history.evicted.add(gone)
