"""The classification of a fleet's blocks by use."""

import random

import msgspec
import pytest

from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.fleet.layouts import DENSE, Kind, Layout
from p2pkv_benchmarks.fleet import uses
from p2pkv_benchmarks.fleet.contents import Blocks, Contents, Tier
from p2pkv_benchmarks.paced.engines import EngineSizes

BLOCK_TOKENS = 64
SLOTS = 100
WINDOW = Layout(Kind.WINDOW, checkpoint_groups=2, window_tokens=2 * BLOCK_TOKENS)
STATE = Layout(Kind.STATE, checkpoint_groups=1, state_tokens=BLOCK_TOKENS)
SYSTEM = random_prompt("system", 2 * BLOCK_TOKENS)
FIRST = SYSTEM + random_prompt("first", 8 * BLOCK_TOKENS + 5)
SECOND = SYSTEM + random_prompt("second", 8 * BLOCK_TOKENS)


def held(prompt, indexes=range(10), *, replica=0, group=0, shard=0):
    hashes = uses.block_hashes(prompt, BLOCK_TOKENS)
    return Blocks(replica, group, shard, [hashes[index] for index in indexes])


def fleet(gpu=(), host=(), *, layout=DENSE, hosts=1, is_shared=True, unhashed=0):
    engine = EngineSizes(1_000, 1_000, block_tokens=BLOCK_TOKENS, layout=layout, hosts=hosts)
    return Contents(engine, {"gpu": Tier(SLOTS, gpu, unhashed), "host": Tier(SLOTS, host)}, is_shared)


def slots(census, tier):
    return {use: round(share * SLOTS) for use, share in census.tiers[tier].items() if share and use != "free"}


def test_an_empty_fleet_is_free():
    census = uses.count(fleet(), [FIRST, b""], [SECOND])
    assert census.tiers["gpu"]["free"] == census.tiers["host"]["free"] == 1
    assert census.usable == 0


def test_a_block_is_needed_once_and_preferably_in_a_gpu():
    gpu = [held(FIRST, range(4)), held(FIRST, range(1), replica=1)]
    host = [held(FIRST), held(FIRST, range(7, 10), replica=1)]
    census = uses.count(fleet(gpu, host, unhashed=3), [FIRST], [])
    assert slots(census, "gpu") == {"needed": 4, "duplicate_of_gpu": 1, "running": 3}
    assert slots(census, "host") == {"needed": 6, "duplicate_of_gpu": 4, "duplicate_of_host": 3}
    assert census.usable == 10 / SLOTS


@pytest.mark.parametrize("is_shared", [True, False])
def test_a_system_prompt_counts_once(is_shared):
    contents = fleet(host=[held(FIRST), held(SECOND, replica=1)], is_shared=is_shared)
    assert slots(uses.count(contents, [FIRST, SECOND], []), "host") == {"needed": 18, "duplicate_of_host": 2}


def test_blocks_behind_a_missing_one_are_not_usable():
    contents = fleet(host=[held(FIRST, [0, 1, 2, 4, 5])])
    assert slots(uses.count(contents, [FIRST], []), "host") == {"needed": 3, "behind_gap": 2}


def test_only_a_shared_cache_combines_the_blocks_of_replicas():
    gpu = [held(FIRST, range(4))]
    host = [held(FIRST, range(4, 10), replica=1)]
    assert uses.hit_tokens(fleet(gpu, host), FIRST) == 10 * BLOCK_TOKENS
    assert uses.hit_tokens(fleet(gpu, host, is_shared=False), FIRST) == 4 * BLOCK_TOKENS


def test_offloading_continues_the_gpus_hit_from_host_memory_alone():
    gpu = [held(FIRST, [1], group=0), held(FIRST, range(6), group=1)]
    state = held(FIRST, [9], group=0)
    for first_offloaded, hit_blocks in (2, 10), (6, 2):
        host = [state, held(FIRST, range(first_offloaded, 10), group=1)]
        assert uses.hit_tokens(fleet(gpu, host, layout=STATE, is_shared=False), FIRST) == hit_blocks * BLOCK_TOKENS


def test_the_needed_copy_is_on_the_replica_where_the_session_resumes():
    contents = fleet([held(FIRST, range(4))], [held(FIRST, replica=1)], is_shared=False)
    census = uses.count(contents, [FIRST], [])
    assert slots(census, "gpu") == {"duplicate_of_host": 4}
    assert slots(census, "host") == {"needed": 10}


def test_an_abandoned_branch_has_ended_only_where_it_leaves_the_open_session():
    host = [held(FIRST, range(1, 10)), held(SECOND, range(2, 10)), held(random_prompt("other", 640), range(3))]
    census = uses.count(fleet(host=host), [FIRST], [SECOND])
    assert slots(census, "host") == {"behind_gap": 9, "ended": 8, "unknown": 3}


def test_a_session_resumes_from_its_last_state():
    host = [held(FIRST, [2, 5, 9], group=0), held(FIRST, range(8), group=1)]
    census = uses.count(fleet(host=host, layout=STATE), [FIRST], [])
    assert slots(census, "host") == {"needed": 6 + 1, "superseded": 1, "no_checkpoint": 2, "behind_gap": 1}


def test_a_window_needs_all_of_its_blocks_in_every_group():
    host = [held(FIRST, [3, 4, 8, 9], group=0), held(FIRST, [3, 4, 9], group=1), held(FIRST, group=2)]
    census = uses.count(fleet(host=host, layout=WINDOW), [FIRST], [])
    assert slots(census, "host") == {"needed": 5 + 4, "no_checkpoint": 5 + 3}


def test_a_prefix_that_is_shorter_than_the_window_can_hit():
    host = [held(FIRST, [0], group=group) for group in range(3)]
    assert uses.hit_tokens(fleet(host=host, layout=WINDOW), FIRST) == BLOCK_TOKENS


@pytest.mark.parametrize("sessions", [[FIRST, SECOND], [SECOND, FIRST]])
def test_a_shared_prefix_is_classified_by_the_session_that_gets_furthest(sessions):
    host = [held(FIRST, [1, 9], group=0), held(FIRST, [9], group=1), held(FIRST, [8], group=0)]
    host += [held(FIRST, [8], group=1), held(FIRST, group=2)]
    census = uses.count(fleet(host=host, layout=WINDOW), sessions, [])
    assert slots(census, "host") == {"needed": 10 + 4, "superseded": 1}


def test_a_block_needs_all_of_its_shards_somewhere():
    host = [held(FIRST), held(FIRST, range(3), shard=1), held(FIRST, range(2, 6), replica=1, shard=1)]
    census = uses.count(fleet(host=host, hosts=2), [FIRST], [])
    assert slots(census, "host") == {"needed": 12, "duplicate_of_host": 1, "behind_gap": 4}


@pytest.mark.parametrize("seed", range(20))
def test_the_shares_of_any_contents_add_up_to_one(seed):
    rng = random.Random(seed)

    def some_blocks():
        indexes = rng.sample(range(10), rng.randint(7, 10))
        place = {"replica": rng.randrange(2), "group": rng.randrange(2), "shard": rng.randrange(2)}
        return held(rng.choice([FIRST, SECOND]), indexes, **place)

    gpu = [some_blocks() for _ in range(6)]
    host = [some_blocks() for _ in range(12)]  # at times more than the slots
    census = uses.count(fleet(gpu, host, layout=STATE, hosts=2, is_shared=seed % 2), [FIRST], [SECOND])
    for shares in census.tiers.values():
        assert sum(shares.values()) == pytest.approx(1)
        assert min(shares.values()) >= 0


def test_a_mean_can_be_saved():
    contents = fleet(host=[held(FIRST)])
    mean = uses.mean([uses.count(contents, [FIRST], []), uses.count(contents, [], [FIRST])])
    assert slots(mean, "host") == {"needed": 5, "ended": 5}
    assert mean.usable == 5 / SLOTS
    assert msgspec.json.decode(msgspec.json.encode(mean), type=uses.Census) == mean
