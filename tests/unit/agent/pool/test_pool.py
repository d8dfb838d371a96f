"""Borrowing and forwarding between simulated nodes, which run the agent's store, policy and pool code."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from p2pkv._native import LeafPolicy
from p2pkv.agent.placement.copies import Reason
from p2pkv.agent.placement.hot import HotPrefixes
from p2pkv.agent.placement.load_protection import LATE_LOAD_S
from p2pkv.agent.pool.bundle import KEEPER, report_peer
from p2pkv.agent.pool.forward import POLL_WAIT_S
from p2pkv.agent.pool.moves import BACKLOG_S, Mover, PoolStats
from p2pkv.agent.pool.peers import NetworkPeers
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.bench.sim.pool import Cell, Node
from p2pkv.bench.trace import Request
from p2pkv.config import Config
from p2pkv.errors import Busy, InvalidArgument, PeerUnavailable
from p2pkv.gossip.views import PeerState
from p2pkv.index.chain import Chain
from p2pkv.index.ownership import OwnershipLog
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.quotas import Quotas
from p2pkv.types import Tier
from p2pkv.wire.pool import AskPrice, Collect, Collected, Keep, Offer
from p2pkv_benchmarks.sim import virtual_time
from p2pkv_benchmarks.sim.pools import TimedCell
from tests.unit.agent.pool.conversations import BLOCKS, conversations, hashes, hit_rate, prompt


def owned(node: Node, chain: Sequence[int]) -> int:
    return sum(node.store.core.owned(node.namespace, hashes(chain)))


async def full_cell(nodes: int) -> Cell:
    """Return a cell whose nodes are full of prompts that never come again."""
    cell = Cell(nodes, BLOCKS)
    for name in range(40 * nodes):
        await cell.serve(Request(name / 100, prompt(1_000 + name, 20)), name % nodes)
    return cell


@pytest.mark.parametrize("busy_nodes", [4, 1])
@pytest.mark.long
def test_four_nodes_hit_almost_as_often_as_one_with_their_memory(busy_nodes: int) -> None:
    trace = conversations(2_000, 80)
    single = hit_rate(Cell(1, 4 * BLOCKS), trace, 1)
    assert hit_rate(Cell(4, BLOCKS), trace, busy_nodes) >= 0.9 * single
    assert hit_rate(Cell(4, BLOCKS, pooled=False), trace, busy_nodes) < 0.9 * single


def test_system_prompt_is_owned_by_every_node() -> None:
    cell = Cell(4, BLOCKS)
    hit_rate(cell, conversations(1_000, 80), 4)
    assert [owned(node, prompt(0, 8)) for node in cell.nodes] == [8] * 4
    assert all(node.pool.stats.borrowed_prompts for node in cell.nodes)


async def test_equally_busy_nodes_forward_a_prompt_at_most_once() -> None:
    cell = await full_cell(4)
    for name in range(1_000):
        await cell.serve(Request(2 + name / 10, prompt(2_000 + name, 20)), name % 4)
    forwarded = sum(node.pool.stats.forwarded_bytes for node in cell.nodes) // PAGE_BYTES
    assert forwarded < 0.5 * 1_000 * 20


async def test_node_with_free_memory_keeps_what_it_reads() -> None:
    cell = Cell(2, BLOCKS)
    for at in (0, 1):
        await cell.serve(Request(1.0, prompt(1, 30)), at)
    assert [owned(node, prompt(1, 30)) for node in cell.nodes] == [30, 30]


@pytest.mark.parametrize(("documents", "depth"), [(1, 32), (4, 0)])
def test_long_prefix_is_hot_only_if_most_lookups_use_it(documents: int, depth: int) -> None:
    hot = HotPrefixes()
    for turn in range(40):
        found = hot.on_lookup(Chain.of(1, hashes(prompt(turn % documents, 32) + prompt(100 + turn, 1))), 32, BLOCKS)
    assert found == depth


@pytest.mark.parametrize(("delay_s", "all_cached"), [(0.01, True), (1e6, False)])
def test_store_waits_for_forwarding_unless_the_peer_stalls(
    delay_s: float, all_cached: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fill() -> None:
        cell = TimedCell(2, BLOCKS, pooled=True, seed=1, block_bytes=PAGE_BYTES, bytes_per_s=1e12)
        node = cell.nodes[0]
        deliver, chains = node.request, [Chain.of(node.namespace, hashes(prompt(name, 32))) for name in range(25)]

        async def request(peer: int, message: msgspec.Struct) -> msgspec.Struct:
            await asyncio.sleep(delay_s)
            return await deliver(peer, message)

        monkeypatch.setattr(node, "request", request)
        for chain in chains:
            await node.look_up(chain.hashes)
            await node.pool.forwarder.wait_for_room(chain, 10.0)
            await node.save(chain.hashes)
        assert all(all(node.cached(chain)) for chain in chains) is all_cached
        assert all_cached or cell.clock() < 2 * POLL_WAIT_S

    virtual_time.run(fill())


@pytest.mark.parametrize("stalled", [None, 2])
def test_burst_of_stores_is_forwarded_despite_one_stalled_peer(
    stalled: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fill() -> None:
        cell = TimedCell(3, BLOCKS, pooled=True, seed=1, block_bytes=PAGE_BYTES, bytes_per_s=1e12)
        node = cell.nodes[0]
        deliver, chains = node.request, [Chain.of(node.namespace, hashes(prompt(name, 32))) for name in range(24)]

        async def request(peer: int, message: msgspec.Struct) -> msgspec.Struct:
            await asyncio.sleep(1e6 if peer == stalled else 0.005)
            return await deliver(peer, message)

        async def store(chain: Chain) -> None:
            await node.look_up(chain.hashes)
            await node.pool.forwarder.wait_for_room(chain, 10.0)
            await node.save(chain.hashes)

        monkeypatch.setattr(node, "request", request)
        for chain in chains[:13]:
            await store(chain)
        await asyncio.sleep(5)
        await asyncio.gather(*map(store, chains[13:]))
        assert all(all(node.cached(chain)) for chain in chains)

    virtual_time.run(fill())


@pytest.mark.parametrize("round_resumes_late", [False, True])
def test_burst_of_stores_reaches_a_slow_peer(round_resumes_late: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other peer responds at once, but has little room."""
    price_s = POLL_WAIT_S * (2 if round_resumes_late else 0.5)
    if round_resumes_late:
        monkeypatch.setattr("p2pkv.agent.pool.forward.STRAGGLER_S", 2 * price_s)

    async def fill() -> None:
        cell = TimedCell(3, BLOCKS, pooled=True, seed=1, block_bytes=PAGE_BYTES, bytes_per_s=1e12)
        node = cell.nodes[0]
        deliver, chains = node.request, [Chain.of(node.namespace, hashes(prompt(name, 32))) for name in range(34)]

        async def request(peer: int, message: msgspec.Struct) -> msgspec.Struct:
            await asyncio.sleep(price_s if peer == 2 and isinstance(message, AskPrice) else 0.001)
            return await deliver(peer, message)

        async def store(at: Node, chain: Chain) -> None:
            await at.look_up(chain.hashes)
            await at.pool.forwarder.wait_for_room(chain, 10.0)
            await at.save(chain.hashes)

        monkeypatch.setattr(node, "request", request)
        for number, chain in enumerate(chains[:26]):
            await store(cell.nodes[number < 13], chain)
            await asyncio.sleep(5)
        await asyncio.gather(*(store(node, chain) for chain in chains[26:]))
        assert all(all(node.cached(chain)) for chain in chains)

    virtual_time.run(fill())


async def test_forwarded_blocks_are_announced_without_the_coalescing_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sender's removals have no such delay, so the blocks would vanish from other nodes' indexes."""
    cell, log = Cell(2, BLOCKS), OwnershipLog(1)
    monkeypatch.setattr(cell.nodes[1], "announce_soon", lambda: log.expedite(1.0))
    log.record([1], Tier.DRAM, 1.0)
    assert not log.poll(1.01)
    for name in range(26):
        await cell.serve(Request(name / 100, prompt(name, 20)), 0)
    assert log.poll(1.02)
    log.record([2], Tier.DRAM, 1.1)
    assert not log.poll(1.11)


def node_with_borrowed(*parts: list[bytes]) -> Node:
    """Return a full node that has borrowed these blocks, and owns others."""
    node = Cell(1, BLOCKS).nodes[0]
    node.put(hashes(prompt(1, BLOCKS - sum(map(len, parts)))))
    for part in parts:
        node.put(part)
        node.store.core.add_reasons(node.namespace, part, Reason.PEER)
    return node


async def test_leased_borrowed_prompt_does_not_hide_other_borrowed_blocks() -> None:
    node = node_with_borrowed(leased := hashes(prompt(2, 150)), hashes(prompt(3, 50)))
    node.store.pin_range(node.namespace, leased, 1.0, 0.0, 1)
    node.put(hashes(prompt(4, 40)))
    assert owned(node, prompt(1, BLOCKS)) == BLOCKS - 200


@pytest.mark.parametrize(("announce_s", "published", "found"), [(1e6, 1, 2), (0, 0, 2), (0, 1, 0)])
async def test_moved_blocks_are_found_only_until_their_announcement_is_due(monkeypatch, announce_s, published, found):
    """A peer often evicts a forwarded prompt at once, so the index may never show it."""
    monkeypatch.setattr("p2pkv.agent.tiers.handed_over.ANNOUNCED_WITHIN_S", 1e6)
    cell, receiver = Cell(2, BLOCKS), SimpleNamespace(epoch=1, seq=7)
    sender = cell.nodes[0]
    known, chain = KnownHolders(cell.index, sender.store, int), Chain.of(sender.namespace, hashes(prompt(1, 3)))
    peers = NetworkPeers(SimpleNamespace(peer={1: receiver}.get), known, bool, list, announce_s)
    peers.on_moved(1, chain.namespace, chain.hashes[:2])
    receiver.seq += published
    assert known.locate(chain).count(1) == found
    assert [source.node for source in known.sources(chain)[0][1]] == [1] * bool(found)


@pytest.mark.parametrize(
    ("new_blocks", "is_late", "delay_s", "kept"),
    [(1, True, 1, 20), (40, True, 1, 20), (40, False, 0, 20), (40, False, 1, 0)],
)
def test_holder_keeps_a_reported_prefix_until_its_load(new_blocks, is_late, delay_s, kept):
    """The reader borrows the prompt with one new block, and becomes the home of the other."""

    async def look_up_and_flood():
        cell = await full_cell(2)
        reader, holder = cell.nodes
        reader.sample = holder.sample = lambda count: []  # no forwarding
        for name in range(1, 23):
            await cell.serve(Request(10 + name, prompt(name, 20)), 1)
        reader.protect = partial(NetworkPeers.protect, SimpleNamespace(request=cell.protect, supports=reader.supports))
        reader.pool.on_lookup(Chain.of(reader.namespace, hashes(prompt(1, 20 + new_blocks))))
        await asyncio.sleep(LATE_LOAD_S / 2)
        if not is_late:
            reader.read(hashes(prompt(1, 20)))
        await asyncio.sleep(LATE_LOAD_S)
        for name in range(30, 40):
            await cell.serve(Request(32 + delay_s, prompt(name, 20)), 1)
        assert owned(holder, prompt(1, 20)) == kept

    virtual_time.run(look_up_and_flood())


async def test_lookups_without_loads_protect_only_a_part_of_the_holders_arena():
    cell, protected = await full_cell(2), []

    async def protect(protection):
        protected.append(len(protection.keys) // 8)

    reader, holder = cell.nodes
    reader.protect, reader.sample = protect, lambda count: []
    for name in range(1, 21):
        holder.put(hashes(prompt(name, 20)))
        await reader.look_up(hashes(prompt(name, 60)))
    assert 0 < sum(protected) <= BLOCKS / 4


async def test_default_policy_keeps_new_documents_after_a_change_of_traffic():
    """The earlier traffic teaches that a prompt with one use never returns."""
    cell = Cell(1, BLOCKS, policy=Config().store.eviction)
    for number, request in enumerate(conversations(400, 12)):
        await cell.serve(request, 0)
        await cell.serve(Request(request.at_s, prompt(1_000 + number, 20)), 0)
    hits = [await cell.serve(Request(40 + turn / 20, prompt(2_000 + turn % 20, 20)), 0) for turn in range(40)]
    assert hits[20:] == [20] * 20


async def test_blocks_that_never_arrive_do_not_start_forwarding() -> None:
    """An engine looks up a recurrent state for every block, but stores few."""
    cell = Cell(2, BLOCKS)
    node = cell.nodes[0]
    for name in range(1, 13):
        node.pool.on_lookup(Chain.of(node.namespace, hashes(prompt(100 + name, 60))))
        await cell.serve(Request(name / 10, prompt(name, 20)), 0)
    assert not node.pool.stats.forwarded_bytes


async def test_reader_borrows_and_hands_new_blocks_to_the_home() -> None:
    cell = await full_cell(2)
    home, reader = cell.nodes
    await cell.serve(Request(2.0, prompt(1, 30)), 0)
    assert await cell.serve(Request(2.1, prompt(1, 40)), 1) == 30
    assert (owned(home, prompt(1, 40)), owned(reader, prompt(1, 40))) == (40, 0)
    assert reader.pool.stats.returned_bytes == 10 * PAGE_BYTES


async def test_save_of_a_hit_in_the_engine_waits_for_the_homes_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.pool.borrow.ANSWER_WAIT_S", 60)
    cell, blocks = await full_cell(2), hashes(prompt(1, 40))
    await cell.serve(Request(2.0, prompt(1, 30)), 0)
    reader = cell.nodes[1]
    reader.pool.borrower.place(Chain.of(reader.namespace, blocks))
    assert await reader.pool.borrower.not_at_home(reader.namespace, blocks) == blocks[30:]
    await cell.settle()


async def test_reader_at_its_task_limit_keeps_the_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = await full_cell(2)
    await cell.serve(Request(2.0, prompt(1, 30)), 0)
    monkeypatch.setattr("p2pkv.agent.pool.member.TASKS_MAX", 0)
    assert await cell.serve(Request(2.1, prompt(1, 40)), 1) == 30
    assert owned(cell.nodes[1], prompt(1, 40)) == 40


async def test_borrowed_copy_is_never_promised() -> None:
    cell = await full_cell(2)
    home, reader = cell.nodes
    for at in (0, 1):
        await cell.serve(Request(2.0, prompt(1, 6)), at)
    assert all(reader.store.present(reader.namespace, hashes(prompt(1, 6))))
    assert (await home.request(1, Keep(home.namespace, hashes(prompt(1, 6)), 1))).owned == b""


@pytest.mark.parametrize("lost", [Keep, Collect])
async def test_reader_keeps_the_blocks_that_the_home_did_not_confirm(
    lost: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell = await full_cell(2)
    reader = cell.nodes[1]
    await cell.serve(Request(2.0, prompt(1, 30)), 0)
    deliver = reader.request

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        if isinstance(message, lost):
            raise PeerUnavailable("the connection to the peer is closed")
        return await deliver(node, message)

    monkeypatch.setattr(reader, "request", request)
    await cell.serve(Request(2.1, prompt(1, 40)), 1)
    assert owned(reader, prompt(1, 40)) == (40 if lost is Keep else 10)
    assert reader.pool.stats.failed_requests


async def test_prompt_that_is_promised_while_it_moves_stays_owned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise two nodes that forward a prompt to each other would both give it up."""
    cell = Cell(2, BLOCKS)
    sender, receiver = cell.nodes
    deliver, promised = sender.request, []

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        response = await deliver(node, message)
        if isinstance(message, Collect) and not promised:
            promised.extend(message.hashes)
            assert all((await receiver.request(0, message)).owned)
        return response

    monkeypatch.setattr(sender, "request", request)
    name = 0
    while not promised:
        name += 1
        await cell.serve(Request(name / 100, prompt(name, 20)), 0)
    assert all(sender.store.core.owned(sender.namespace, promised))


async def test_blocks_stored_during_and_after_a_move_follow_their_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    cell, chain = Cell(2, BLOCKS), prompt(1, 30)
    sender, receiver = cell.nodes
    deliver, blocks = sender.request, hashes(chain)

    async def request(node: int, message: msgspec.Struct) -> msgspec.Struct:
        if isinstance(message, Collect) and message.hashes == blocks[:10]:
            sender.put(blocks[10:20])
        return await deliver(node, message)

    monkeypatch.setattr(sender, "request", request)
    await sender.look_up(blocks)
    await sender.save(blocks[:10])
    cell.now = 10.0
    await sender.look_up(other := hashes(prompt(2, 300)))
    await sender.save(other)
    with monkeypatch.context() as patch:
        patch.setattr("p2pkv.store.eviction.pooled.RESERVE_FRACTION", 0.35)
        await cell.serve(Request(10.0, prompt(3, 10)), 0)
    assert owned(receiver, chain) == 20
    await sender.save(blocks[20:])
    assert (owned(sender, chain), owned(receiver, chain)) == (0, 30)


@pytest.mark.parametrize("how", ["drains", "dies"])
async def test_borrowed_copies_are_kept_when_their_home_goes(how: str) -> None:
    cell = await full_cell(2)
    home, reader = cell.nodes
    for at in (0, 1):
        await cell.serve(Request(2.0, prompt(1, 6)), at)
    assert owned(reader, prompt(1, 6)) == 0
    if how == "drains":
        await home.pool.withdraw()
    else:
        reader.pool.on_peer_gone(0)
    assert owned(reader, prompt(1, 6)) == 6


@pytest.mark.parametrize(("how", "kept"), [("adopts", 0), ("starts cold", 6), ("stays away", 6)])
async def test_copies_stay_borrowed_while_their_home_restarts(how: str, kept: int) -> None:
    cell = await full_cell(2)
    _, reader = cell.nodes
    for at in (0, 1):
        await cell.serve(Request(2.0, prompt(1, 6)), at)
    reader.pool.on_peer_alive(0, 1, adopted=False, self_adopted=False)
    reader.pool.on_peer_restarting(0)
    reader.pool.tick()
    assert owned(reader, prompt(1, 6)) == 0
    if how != "stays away":
        reader.pool.on_peer_alive(0, 2, adopted=how == "adopts", self_adopted=False)
    reader.eviction.clock = lambda: 1e6
    reader.pool.tick()
    assert owned(reader, prompt(1, 6)) == kept


@pytest.mark.parametrize(("features", "kept"), [([KEEPER], 0), ([], 6)])
async def test_copies_stay_borrowed_when_a_home_with_a_keeper_crashes(features: list[str], kept: int) -> None:
    cell = await full_cell(2)
    _, reader = cell.nodes
    for at in (0, 1):
        await cell.serve(Request(2.0, prompt(1, 6)), at)
    reader.pool.on_peer_alive(0, 1, adopted=False, self_adopted=False)
    card = SimpleNamespace(features=features)
    peer = SimpleNamespace(node=0, epoch=1, alive=False, state=PeerState.UNREACHABLE, card=card)
    report_peer(reader.pool, SimpleNamespace(in_pool=lambda _: True), peer)
    assert owned(reader, prompt(1, 6)) == kept


async def test_draining_node_takes_nothing() -> None:
    cell = Cell(2, BLOCKS)
    sender, draining = cell.nodes
    draining.state.begin_drain()
    for name in range(60):
        await cell.serve(Request(name / 100, prompt(name, 20)), 0)
    assert not draining.store.count(draining.namespace)
    with pytest.raises(Busy):
        await sender.request(1, AskPrice(sender.namespace, False))


async def test_unsolicited_and_malformed_requests_store_nothing() -> None:
    cell = Cell(2, BLOCKS)
    sender, receiver = cell.nodes
    await cell.serve(Request(0.0, prompt(1, 4)), 0)
    blocks = hashes(prompt(1, 4))
    with pytest.raises(InvalidArgument):
        await sender.request(1, Offer(sender.namespace, blocks, [(3, 1, 4, 1, 0.0, 0.0, True)]))
    assert await sender.request(1, Collect(sender.namespace, blocks)) == Collected(bytes(4))
    assert not receiver.store.count(receiver.namespace)


async def test_accepted_prompt_is_collected_although_it_is_the_next_victim() -> None:
    cell = Cell(2, BLOCKS)
    sender, receiver = cell.nodes
    for name in range(2, 21):
        await cell.serve(Request(100.0, prompt(name, 20)), 1)
    sender.put(blocks := hashes(prompt(1, 80)))
    assert (await sender.request(1, Offer(sender.namespace, blocks, [(80, 1, 80, 1, 0.0, 50.0, False)]))).accepted
    assert all((await sender.request(1, Collect(sender.namespace, blocks))).owned)
    assert 0 in receiver.eviction.pooled(receiver.namespace).tracks(Chain.of(receiver.namespace, blocks))


async def test_offer_beyond_the_tenants_quota_is_declined(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(2, BLOCKS)
    sender, receiver = cell.nodes
    monkeypatch.setattr(receiver.placement.admission, "_quotas", Quotas([f"default={5 * PAGE_BYTES}"], 0, key=""))
    for length, accepted in ((6, False), (5, True)):
        offer = Offer(sender.namespace, hashes(prompt(1, length)), [(length, 1, length, 1, 0.0, 0.0, True)])
        assert (await sender.request(1, offer)).accepted is accepted


async def test_home_lends_no_prompt_whose_rest_would_exceed_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(2, BLOCKS)
    reader, home = cell.nodes
    monkeypatch.setattr(home.placement.admission, "_quotas", Quotas([f"default={5 * PAGE_BYTES}"], 0, key=""))
    await cell.serve(Request(0.0, prompt(1, 4)), 1)
    for length, lent in ((6, False), (5, True), (4, True)):
        kept = await reader.request(1, Keep(reader.namespace, hashes(prompt(1, length)), 1))
        assert bool(kept.owned) is lent


async def test_reader_near_its_quota_borrows_despite_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(2, BLOCKS)
    monkeypatch.setattr(cell.nodes[1].placement.admission, "_quotas", Quotas([f"default={36 * PAGE_BYTES}"], 0, key=""))
    for at in (0, 1):
        await cell.serve(Request(1.0, prompt(1, 30)), at)
    assert [owned(node, prompt(1, 30)) for node in cell.nodes] == [30, 0]


def test_garbled_observations_leave_values_finite() -> None:
    rng = random.Random(3)
    for _ in range(20):
        cells, policy = (
            [(rng.choice([0, 1, 0x11, 0x110, 0x3F]) << 8 | rng.randrange(64)) for _ in range(200)],
            LeafPolicy(64),
        )
        policy.restore(b"", b"".join(each.to_bytes(4, "little") + rng.randbytes(8) for each in cells), 0.0)
        assert 0 <= policy.value((1, 1, 1, 1, 0.0, 2.0, False)) < 10


async def test_moves_keep_to_the_bandwidth_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock stands still, so every move has to wait for all earlier ones."""
    node, stats, waits = Cell(2, BLOCKS).nodes[0], PoolStats(), []

    async def sleep(seconds: float) -> None:
        waits.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    mover = Mover(node.store, node, None, stats, 10 * PAGE_BYTES, lambda: 100.0)
    for _ in range(10):
        await mover.move(1, node.namespace, hashes(prompt(1, 10)))
    assert waits == pytest.approx([0.9, 1.9, 2.9, 3.9, 4.9]) and waits[-1] <= BACKLOG_S
    assert stats.throttled_bytes == 4 * 10 * PAGE_BYTES and mover.congested
