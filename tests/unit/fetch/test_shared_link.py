"""The choice between fetching and recomputing on a node whose engines share one link."""

from __future__ import annotations

import hashlib
import math
from statistics import fmean

import pytest

from p2pkv.fetch.cost_model import CostModel
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.link_loads import EXPECTED_KEYS_MAX, LOADS_MAX, LinkLoads
from p2pkv.fetch.plan import IN_ARENA, ON_DISK, Estimate, Prefill, Source, source_runs
from p2pkv.fetch.utilization import ENGINES_MAX, WINDOW_S, PrefillUtilization
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from tests.unit.fetch.node_simulation import Outcome, Traffic, run

BLOCK_BYTES = 1_000_000
BLOCKS = 100
PEER = Source(7, Tier.DRAM)
PEER_DISK = Source(8, Tier.SSD)  # fills 30 % of the link
AT_PEER = [[PEER]] * BLOCKS
LINK_BYTES_PER_S = 1e8  # a prompt takes 1 s
PREFILL = Prefill(0.02)  # and its prefill 2 s


def chain_of(prompt: str, blocks: int) -> Chain:
    """Return a prompt's blocks. Prompts whose names begin with the same letter share their first block."""
    names = [f"{prompt}-{position}" if position else prompt[0] for position in range(blocks)]
    return Chain.of(1, [hashlib.sha256(name.encode()).digest() for name in names])


def keys_of(prompt: str, blocks: int) -> bytes:
    return chain_of(prompt, blocks).keys


class Node:
    def __init__(self, link_bytes_per_s: float = LINK_BYTES_PER_S) -> None:
        self.now = 100.0
        self.probes: list[Chain] = []
        peers = PeerHealth(
            lambda source: Estimate(0.0, (0.3 if source == PEER_DISK else 1) * LINK_BYTES_PER_S),
            heard_at=lambda node: 0.0,
            clock=lambda: self.now,
        )
        self.model = CostModel(
            peers, link_bytes_per_s=link_bytes_per_s, salt=1, probe=self.probes.append, clock=lambda: self.now
        )

    def load(self, engine: int, prompt: str, sources: list[list[Source]] = AT_PEER, *, weight: int = 1) -> int:
        """Look up a prompt, and begin to read what the lookup offers."""
        blocks = self.look_up(engine, prompt, sources, weight=weight)
        self.read(prompt, blocks)
        return blocks

    def read(self, prompt: str, blocks: int) -> None:
        self.model.record_read(chain_of(prompt, blocks), Ranges.span(0, blocks))

    def look_up(
        self, engine: int, prompt: str, sources: list[list[Source]] = AT_PEER, *, weight: int = 1, counted: bool = True
    ) -> int:
        chain = chain_of(prompt, len(sources))
        prefill = PREFILL._replace(weight=weight)
        return self.model.blocks_to_load(
            engine, chain, source_runs(sources), block_bytes=BLOCK_BYTES, prefill=prefill, counted=counted
        )


def test_lookup_counts_another_engines_load() -> None:
    node = Node()
    assert node.load(1, "a") == BLOCKS
    assert node.load(2, "b") == 0
    assert node.model.recomputed_blocks == BLOCKS
    assert node.probes == [], "the peer is not slow, and a probe would only add to the link's load"


def test_decline_counts_the_blocks_that_the_plan_omits_too() -> None:
    node = Node()
    node.load(1, "a")
    assert node.load(2, "b", AT_PEER + [[PEER_DISK]] * BLOCKS) == 0
    assert node.model.recomputed_blocks == 2 * BLOCKS


def test_load_stops_counting_as_the_link_carries_it() -> None:
    node = Node()
    node.load(1, "a")
    node.now += 0.4
    assert node.load(2, "b") == 0
    node.now += 0.2
    assert node.load(2, "b") == BLOCKS


def test_engines_own_loads_do_not_count() -> None:
    node = Node()
    assert [node.load(1, prompt) for prompt in "abcdefgh"] == [BLOCKS] * 8


def test_engines_that_load_the_same_prefix_share_its_transfer() -> None:
    node = Node()
    assert node.load(1, "a", weight=2) == BLOCKS
    assert node.load(2, "b", weight=2) == BLOCKS
    assert node.load(3, "c", weight=2) == 0
    assert [node.load(engine, "a") for engine in range(3, 9)] == [BLOCKS] * 6


def test_prompts_that_differ_only_at_their_ends_share_a_transfer_too() -> None:
    node = Node()
    assert node.load(1, "a") == BLOCKS
    assert node.load(2, "a", AT_PEER[1:]) == BLOCKS - 1


def test_slow_source_leaves_the_rest_of_the_link_to_others() -> None:
    node = Node()
    assert node.load(1, "a", [[PEER_DISK]] * BLOCKS, weight=2) == BLOCKS
    assert node.load(2, "b") == BLOCKS


@pytest.mark.parametrize("arrived", [1, 10, 40])
def test_engine_joins_a_transfer_of_which_a_part_has_arrived(arrived: int) -> None:
    node = Node()
    node.load(1, "a")
    node.now += arrived / BLOCKS
    assert node.load(2, "a", [[IN_ARENA]] * arrived + AT_PEER[arrived:]) == BLOCKS


def test_prompts_that_share_only_their_first_block_compete() -> None:
    node = Node()
    assert [node.load(engine, f"a{engine}") for engine in range(3)] == [BLOCKS, 0, 0]


def test_blocks_of_a_finished_load_need_the_link_again() -> None:
    node = Node()
    node.load(1, "a")
    node.now += 2
    node.load(2, "b")
    assert node.load(3, "a") == 0


def test_load_that_has_not_started_declines_no_other() -> None:
    node = Node()
    assert [node.look_up(engine, str(engine)) for engine in range(8)] == [BLOCKS] * 8


def test_load_of_a_request_that_has_waited_for_pages_counts_from_its_first_batch() -> None:
    node = Node()
    node.look_up(1, "a")
    node.now += 5
    node.look_up(1, "a", counted=False)
    node.now += 0.2
    node.read("a", 10)
    node.now += 0.4
    assert node.look_up(2, "b", counted=False) == 0
    assert node.model.recomputed_blocks == 0


def test_later_batch_does_not_restart_a_load() -> None:
    node = Node()
    node.load(1, "a")
    node.now += 2
    node.read("a", BLOCKS)
    assert node.load(2, "b") == BLOCKS


def test_blocks_with_a_local_copy_need_no_link() -> None:
    node = Node()
    on_both = [[PEER, ON_DISK]] * BLOCKS
    assert node.load(1, "a", on_both) == BLOCKS
    assert node.load(2, "b") == BLOCKS
    assert node.load(3, "c", on_both) == BLOCKS
    assert node.load(3, "d", [[IN_ARENA]] * 10 + AT_PEER) == 10


def test_link_of_unknown_speed_limits_nothing() -> None:
    node = Node(link_bytes_per_s=math.inf)
    assert [node.load(engine, str(engine)) for engine in range(8)] == [BLOCKS] * 8


@pytest.mark.parametrize("utilization", [0.6, 1.5])
def test_engine_that_is_busy_with_prefill_loads_despite_a_busy_link(utilization: float) -> None:
    node = Node()
    node.model.record_prefill(2, utilization * WINDOW_S)
    node.load(1, "a")
    assert node.load(3, "b") == 0
    assert node.load(2, "b") == BLOCKS


def start(loads: LinkLoads, engine: int, keys: bytes) -> None:
    loads.expect(engine, keys, block_bytes=1)
    loads.start(keys)


def test_finished_load_leaves_its_share_to_the_others() -> None:
    loads = LinkLoads()
    start(loads, 1, keys_of("long", 1_000))
    start(loads, 3, keys_of("short", 100))
    assert loads.competing_bytes(2, 300) == 300 + 100
    loads.advance(bytes_per_s=500, now=1.0)
    assert loads.competing_bytes(2, 10_000) == 600


def test_oldest_expected_load_is_forgotten() -> None:
    loads = LinkLoads()
    loads.expect(1, keys_of("old", 1), block_bytes=1)
    loads.expect(1, keys_of("new", 1) * EXPECTED_KEYS_MAX, block_bytes=1)
    loads.start(keys_of("old", 1))
    assert loads.competing_bytes(2, 1) == 0
    loads.start(keys_of("new", 1))
    assert loads.competing_bytes(2, 1) == 1


def test_tables_are_bounded() -> None:
    loads = LinkLoads()
    utilization = PrefillUtilization()
    for number in range(ENGINES_MAX + 1):
        start(loads, 1, keys_of(chr(number), 1))
        utilization.add(number, WINDOW_S, now=0.0)
    assert loads.competing_bytes(2, 2 * LOADS_MAX) == LOADS_MAX
    assert utilization.of(0, now=0.0) == 0
    assert utilization.of(1, now=WINDOW_S) == pytest.approx(1 / math.e)


def without_and_with(traffic: Traffic) -> tuple[Outcome, Outcome]:
    seeds = range(3)
    return run(traffic, seeds, shares_link=False), run(traffic, seeds, shares_link=True)


@pytest.mark.parametrize(
    "traffic",
    [
        pytest.param(Traffic(25, 8, link_load=0.7, gpu_load=0.2), id="decoding", marks=pytest.mark.long),
        pytest.param(Traffic(25, 8, link_load=0.7, gpu_load=0.05, weight=1), id="idle", marks=pytest.mark.long),
        pytest.param(Traffic(100, 8, link_load=1.2, gpu_load=0.1), id="overloaded"),
    ],
)
def test_eight_engines_on_a_busy_link_get_their_first_tokens_sooner(traffic: Traffic) -> None:
    alone, shared = without_and_with(traffic)
    assert fmean(shared.long_s) < 0.93 * fmean(alone.long_s)
    assert fmean(shared.short_s) < fmean(alone.short_s)
    assert fmean(shared.new_s) < 1.1 * fmean(alone.new_s)
    assert shared.hit_percent > alone.hit_percent - 5


@pytest.mark.parametrize(
    "traffic",
    [
        pytest.param(Traffic(400, 8, link_load=0.3, gpu_load=0.1, weight=1, burst=32), id="bursts-on-a-fast-link"),
        pytest.param(Traffic(25, 1, link_load=0.7, gpu_load=0.2, hits=60), id="one-engine"),
    ],
)
def test_fast_link_or_single_engine_serves_every_request_as_if_it_were_alone(traffic: Traffic) -> None:
    alone, shared = without_and_with(traffic)
    assert shared == alone


def test_engines_that_are_busy_with_prefill_keep_their_hits() -> None:
    alone, shared = without_and_with(Traffic(100, 8, link_load=0.8, gpu_load=0.7))
    assert shared.hit_percent > alone.hit_percent - 0.3
