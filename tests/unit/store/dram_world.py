"""Runs the store beside a model of its behavior."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from p2pkv.store.base import Block, BlockState, LeaseLimits, Reservation, slot_bytes_for
from p2pkv.types import Layout, Status, Tier
from tests.unit.index.keys_oracle import index_key
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
EXTENT = 4 * PAGE
EXTENTS = 6
BLOCK_BYTES = (PAGE, 100 + 2 * PAGE, PAGE, 6 * PAGE)  # of the layouts: one page, three pages, one page, two extents
KEYS = 24
HOLDERS = (1, 2, (1 << 64) - 1)
LIMITS = LeaseLimits(ttl_min_s=0.1, ttl_max_s=4.0, leases_per_holder_max=3, bytes_per_holder_max=8 * PAGE)
PINNED_BYTES_MAX = 18 * PAGE
Tag = tuple[int, bytes, int]
Place = tuple[int, bytes]


class Damage(AssertionError):
    """A slot had two users at once, or the store returned a wrong result."""


def demand(condition: object, message: str) -> None:
    if not condition:
        raise Damage(message)


def bytes_of(blocks: Iterable[Block]) -> int:
    return sum(block.length for block in blocks)


class World:
    """A store, the simulated arena, and the expected state. Each method is one possible event."""

    def __init__(self, layout: Callable[..., Layout], make: Callable[..., Any] = SingleBlockStore) -> None:
        self.store = make(
            EXTENTS * EXTENT + PAGE,  # not whole extents
            extent_bytes=EXTENT,
            leases=LIMITS,
            pinned_bytes_max=PINNED_BYTES_MAX,
        )
        self.layouts = [layout(size, model=f"m{i}") for i, size in enumerate(BLOCK_BYTES)]
        self.now = 0.0
        self.bytes: dict[int, Tag] = {}  # page -> what was last written there
        self.busy: Counter[int] = Counter()  # page -> its users: writers, late writers and active leases
        self.live: dict[Place, Block] = {}
        self.replica: set[int] = set()  # fed by events alone
        self.writing: list[Reservation] = []
        self.orphans: list[Reservation] = []  # their namespace was dropped
        self.parked: dict[int, list[Reservation]] = {}
        self.leases: dict[int, tuple[int, float, list[tuple[Block, Tag]]]] = {}
        self.ended: list[int] = []
        self.generations: dict[int, int] = {}  # page -> generation of its last occupancy
        self.open: set[int] = set()
        for i in range(2):
            self.register(i)

    # -- bookkeeping of the model

    def pages(self, block: Block) -> range:
        return range(block.offset // PAGE, (block.offset + slot_bytes_for(block.length)) // PAGE)

    def hold(self, block: Block, hands: int) -> None:
        for page in self.pages(block):
            self.busy[page] += hands

    def write(self, block: Block, what: str = "whole") -> None:
        for page in self.pages(block):
            self.bytes[page] = (block.namespace, block.key + what.encode(), block.generation)

    def tag(self, block: Block) -> Tag:
        return (block.namespace, block.key + b"whole", block.generation)

    def read(self, block: Block, tag: Tag) -> None:
        demand(all(self.bytes.get(page) == tag for page in self.pages(block)), f"a reader of {block} read wrong bytes")

    def hear(self) -> None:
        """Apply new ownership events, which are the model's only way to learn of evictions."""
        for key, tier in self.store.take_events():
            if tier is Tier.DRAM:
                demand(key not in self.replica, "DRAM said twice")
                self.replica.add(key)
            else:
                demand(key in self.replica, "GONE said of what was not there")
                self.replica.remove(key)
        self.live = {place: block for place, block in self.live.items() if index_key(*place) in self.replica}
        demand(len(self.live) == len(self.replica), "the log knows of blocks that nobody committed")

    def leased(self) -> set[Block]:
        return {block for _, _, blocks in self.leases.values() for block, _ in blocks}

    def may_lease(self, holder: int, blocks: list[Block]) -> bool:
        """Return whether the limits allow one more lease on these blocks."""
        own_leases = [found for whose, _, found in self.leases.values() if whose == holder]
        own_blocks = [block for found in own_leases for block, _ in found]
        return (
            len(own_leases) < LIMITS.leases_per_holder_max
            and bytes_of(own_blocks + blocks) <= LIMITS.bytes_per_holder_max
            and bytes_of(self.leased().union(blocks)) <= PINNED_BYTES_MAX
        )

    # -- events

    def register(self, i: int) -> None:
        self.open.add(self.store.register(self.layouts[i]))

    def reserve(self, i: int, key: bytes) -> None:
        place = (self.layouts[i].namespace, key)
        got = self.store.reserve(*place, self.now)
        gone = set(self.live)
        self.hear()
        gone -= set(self.live)
        if place[0] not in self.open:
            demand(got is Status.INVALID, f"reserved in a namespace that is not there: {got}")
        elif place in self.live:
            demand(got is Status.EXISTS, f"not EXISTS but {got}")
        elif any((each.namespace, each.key) == place for each in self.writing):
            demand(got is Status.BUSY, f"not BUSY but {got}")
        elif isinstance(got, Status):
            demand(got is Status.NO_SPACE, f"not NO_SPACE but {got}")
            demand(not gone, "evicted in vain")
            size = slot_bytes_for(BLOCK_BYTES[i])
            leased = self.leased()
            evictable = [b for b in self.live.values() if slot_bytes_for(b.length) == size and b not in leased]
            demand(not evictable, f"NO_SPACE although {len(evictable)} blocks could go")
        else:
            demand(got.offset + slot_bytes_for(got.length) <= EXTENTS * EXTENT, "a slot outside the arena")
            mine = set(self.pages(got))
            demand(not any(self.busy[page] for page in mine), f"{got} lies in somebody else's hands")
            listed = {page for block in self.live.values() for page in self.pages(block)}
            demand(not mine & listed, f"{got} was handed out before GONE was said")
            for page in mine:
                demand(got.generation > self.generations.get(page, 0), f"{got} has an old generation")
                self.generations[page] = got.generation
            self.writing.append(got)
            self.hold(got, 1)
            self.write(got, "torn")

    def commit(self, n: int) -> None:
        waiting = self.writing + self.orphans
        if not waiting:
            return
        reservation = waiting[n % len(waiting)]
        self.write(reservation)
        block = self.store.commit(reservation, bytes(16), self.now)
        self.hold(reservation, -1)
        if reservation in self.orphans:
            self.orphans.remove(reservation)
            demand(block is None, "committed into a namespace that was dropped")
        else:
            self.writing.remove(reservation)
            demand(block is reservation, "not committed")
            place = (reservation.namespace, reservation.key)
            demand(place not in self.live, "committed twice")
            self.live[place] = reservation
        self.hear()

    def give_up(self, n: int, token: int | None) -> None:
        """Abort a reservation, or quarantine it if a token is given. A quarantined transfer may keep writing."""
        waiting = self.writing + self.orphans
        if not waiting:
            return
        reservation = waiting[n % len(waiting)]
        (self.orphans if reservation in self.orphans else self.writing).remove(reservation)
        if token is None:
            self.store.abort(reservation)
            self.hold(reservation, -1)
        else:
            self.store.quarantine(reservation, token)
            self.parked.setdefault(token, []).append(reservation)

    def late_write(self) -> None:
        for parked in self.parked.values():
            for reservation in parked:
                self.write(reservation, "late")

    def clear(self, token: int) -> None:
        parked = self.parked.pop(token, [])
        for reservation in parked:
            self.write(reservation, "last")
            self.hold(reservation, -1)
        demand(self.store.clear_quarantine(token) == len(parked), "the quarantine has lost count")

    def pin(self, i: int, keys: list[bytes], ttl_s: float, holder: int) -> None:
        namespace = self.layouts[i].namespace
        pinned = self.store.pin(namespace, keys, ttl_s, self.now, holder)
        demand(len(pinned.blocks) == len(keys), "not one answer per key")
        for position, (key, block) in enumerate(zip(keys, pinned.blocks, strict=True)):
            expected = self.live.get((namespace, key)) if position < pinned.considered else None
            demand(block is expected, f"pinned {block}, there is {expected}")
        found = [(block, self.tag(block)) for block in pinned.blocks if block is not None]
        demand(bool(found) == (pinned.lease_id != 0), "a lease on nothing, or none on something")
        granted = [block for block, _ in found]
        if pinned.considered < len(keys):
            refused = self.live[namespace, keys[pinned.considered]]
            demand(not self.may_lease(holder, [*granted, refused]), "refused a block within the limits")
        if found:
            demand(self.may_lease(holder, granted), "a lease exceeds the limits")
            demand(self.now + 0.1 <= pinned.expires_at <= self.now + 4.0, "ttl is not clamped")
            self.leases[pinned.lease_id] = (holder, pinned.expires_at, found)
        for block, tag in found:
            self.hold(block, 1)
            self.read(block, tag)

    def _end(self, lease_id: int) -> None:
        for block, tag in self.leases.pop(lease_id)[2]:
            self.hold(block, -1)
            self.read(block, tag)  # the lease was valid until now, so the bytes must be unchanged
        self.ended.append(lease_id)

    def release(self, n: int) -> None:
        known = [*self.leases, *self.ended[-3:]]
        if known:
            lease_id = known[n % len(known)]
            in_force = lease_id in self.leases
            if in_force:
                self._end(lease_id)
            demand(self.store.release(lease_id, self.now) == in_force, "a lease lied about whether it held")

    def disconnect(self, holder: int) -> None:
        for lease_id in [each for each, (whose, _, _) in self.leases.items() if whose == holder]:
            self._end(lease_id)
            self.store.release(lease_id, self.now, holder)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        for lease_id in [each for each, (_, expires_at, _) in self.leases.items() if expires_at <= self.now]:
            self._end(lease_id)

    def expire(self) -> None:
        self.store.expire(self.now)
        demand(self.store.stats().leases == len(self.leases), "leases in force are not those that should be")
        demand(self.store.stats().pinned_bytes == bytes_of(self.leased()), "pinned bytes do not add up")

    def touch(self, i: int, keys: list[bytes]) -> None:
        namespace = self.layouts[i].namespace
        here = sum((namespace, key) in self.live for key in keys)
        demand(self.store.touch(namespace, keys, self.now) == here, "touch has lost count")

    def delete(self, i: int, key: bytes) -> None:
        place = (self.layouts[i].namespace, key)
        demand(self.store.delete(*place) == (place in self.live), "delete said what is not so")
        self.hear()
        demand(place not in self.live, "deleted and still there")

    def drop(self, i: int) -> None:
        namespace = self.layouts[i].namespace
        count = sum(place[0] == namespace for place in self.live)
        demand(self.store.drop_namespace(namespace) == count, "drop has lost count")
        self.open.discard(namespace)
        self.orphans += [each for each in self.writing if each.namespace == namespace]
        self.writing = [each for each in self.writing if each.namespace != namespace]
        self.hear()

    def check(self) -> None:
        """Check the store and the arena's bytes against the expected state."""
        self.store.check_integrity()
        demand(set(self.store.index_keys()) == self.replica, "the log and the store differ")
        for place, block in self.live.items():
            demand(self.store.lookup(*place) is block and block.state == BlockState.LIVE, f"{block} is not there")
            self.read(block, self.tag(block))
        for _, _, blocks in self.leases.values():
            for block, tag in blocks:
                self.read(block, tag)
        for layout in self.layouts:
            keys = [key for namespace, key in self.live if namespace == layout.namespace]
            demand(self.store.keys(layout.namespace, KEYS) == keys, "keys are not listed in the order of commits")
            demand(self.store.count(layout.namespace) == len(keys), "blocks do not add up")
        stats = self.store.stats()
        demand(stats.live_bytes == bytes_of(self.live.values()), "live bytes do not add up")
        demand(stats.blocks_writing == len(self.writing) + len(self.orphans), "reservations do not add up")
        demand(stats.blocks_quarantined == sum(map(len, self.parked.values())), "the quarantine does not add up")

    def step(self, rng: random.Random) -> None:
        """Run one random event. The weights keep the arena full and every kind of user active."""
        i = rng.choice((0, 0, 0, 1, 1, 2, 3))
        key = KEY[rng.randrange(KEYS)]
        dice = rng.random()
        if dice < 0.30:
            self.reserve(i, key)
        elif dice < 0.55:
            self.commit(rng.randrange(99))
        elif dice < 0.60:
            self.give_up(rng.randrange(99), rng.choice((None, None, 1, 2)))
        elif dice < 0.62:
            self.late_write()
        elif dice < 0.64:
            self.clear(rng.choice((1, 2)))
        elif dice < 0.76:
            self.pin(i, rng.choices(KEY, k=rng.randrange(1, 5)), rng.random() * 5, rng.choice(HOLDERS))
        elif dice < 0.84:
            self.release(rng.randrange(99))
        elif dice < 0.90:
            self.wait(rng.random())
        elif dice < 0.91:
            self.expire()
        elif dice < 0.95:
            self.touch(i, rng.choices(KEY, k=3))
        elif dice < 0.97:
            self.delete(i, key)
        elif dice < 0.98:
            self.disconnect(rng.choice(HOLDERS))
        elif dice < 0.985:
            self.drop(i)
        else:
            self.register(i)


KEY = [bytes([i]) * 16 for i in range(KEYS)]


def run(world: World, seed: int, steps: int, check_every: int = 0) -> World:
    """Random events; a failure names the seed and the step."""
    rng = random.Random(seed)
    step = 0
    try:
        for step in range(steps):
            world.step(rng)
            if check_every and step % check_every == 0:
                world.check()
    except AssertionError as error:
        error.add_note(f"seed {seed}, step {step}")
        raise
    return world
