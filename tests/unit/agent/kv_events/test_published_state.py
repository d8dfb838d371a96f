"""Tests that a consumer which applies the published KV events ends up matching the index, and of topic selection."""

from __future__ import annotations

from array import array
from collections import defaultdict
from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from p2pkv.agent.kv_events.engine_blocks import Chunk
from p2pkv.agent.kv_events.format import AllBlocksCleared, BlockRemoved, BlockStored
from p2pkv.agent.kv_events.published_state import Events, PublishedState
from p2pkv.agent.kv_events.topics import Caches, by_topic, cache_of, current, indexed_layout, live
from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Layout, Tier
from tests.unit.index.keys_oracle import index_key


def layout(model: str = "m", **more: object) -> Layout:
    fields = {"revision": "r", "kv_dtype": "f", "block_tokens": 16, "block_bytes": 1, "hash_algo": "sha256"} | more
    return Layout(model=model, **fields)  # type: ignore[arg-type]


GROUPS = [layout(), layout(group=1, window_tokens=128), layout(group=2, window_tokens=1)]
OTHER = layout("other")
OF_NO_TOPIC = layout("third")
LAYOUTS = [*GROUPS, OTHER, OF_NO_TOPIC]
CACHES: Caches = {"m": frozenset(GROUPS), "other": frozenset([OTHER])}
MEDIA = {Tier.DRAM: "CPU", Tier.SSD: "STORAGE"}

Held = defaultdict[tuple[str, str | None, int | None], set[int]]


def apply(held: Held, events: Events) -> None:
    for topic, some in events.items():
        for event in some:
            assert not isinstance(event, AllBlocksCleared)
            blocks, hashes = held[topic, event.medium, event.group_idx], set(event.block_hashes)
            assert len(hashes) == len(event.block_hashes)
            if isinstance(event, BlockRemoved):
                assert hashes <= blocks
                blocks -= hashes
            else:
                assert not hashes & blocks
                blocks |= hashes


def block(number: int) -> bytes:
    return number.to_bytes(32, "big")


tiers = st.sampled_from((Tier.GONE, Tier.DRAM, Tier.SSD, Tier.SHARED))
changes = st.tuples(st.integers(0, 4), st.integers(1, 6), tiers, st.booleans())
topics = st.sampled_from([{}, *({name: CACHES[name]} for name in CACHES), CACHES])


@given(st.lists(changes | topics, max_size=60))
def test_events_reproduce_the_index(steps: list[tuple[int, int, Tier, bool] | Caches]) -> None:
    index, held = PrefixIndex(), Held(set)
    state = PublishedState(partial(index.tiers, 0))
    now: dict[tuple[int, int], Tier] = {}
    changed: list[int] = []
    for step in [*steps, CACHES]:
        if not isinstance(step, tuple):
            apply(held, state.update([*changed, *state.use(step)]))
            changed.clear()
            continue
        which, number, tier, update = step
        key = index_key(LAYOUTS[which].namespace, block(number))
        index.apply(0, pack_keys([key]), tier)
        if tier in MEDIA:
            state.add_keys([key], [LAYOUTS[which].namespace])
        now[which, number] = tier
        changed.append(key)
        if update:
            apply(held, state.update(changed))
            changed.clear()
    expected = Held(set)
    for (which, number), tier in now.items():
        if tier in MEDIA and LAYOUTS[which] is not OF_NO_TOPIC:
            expected[LAYOUTS[which].model, MEDIA[tier], LAYOUTS[which].group or None].add(number)
    assert {place: hashes for place, hashes in held.items() if hashes} == expected
    assert len(state) == sum(map(len, expected.values()))


def chunk(number: int) -> Chunk:
    """Return a chunk of four blocks, whose first ``number % 4`` are shared with other chunks of its family."""
    kind, alike = divmod(number, 4)
    hashes = tuple(kind * 100 + i for i in range(alike)) + tuple(1000 * (number + 1) + i for i in range(alike, 4))
    return Chunk(hashes, None, array("I", range(16)), 4, 0, None, None, None)


@given(
    st.lists(
        st.tuples(st.integers(0, 11), st.sampled_from((Tier.GONE, Tier.DRAM, Tier.SSD)), st.booleans()), max_size=60
    )
)
def test_shared_leading_blocks_are_published_and_removed_once(steps: list[tuple[int, Tier, bool]]) -> None:
    """A shared block is published once. A chunk is published by its own hash until an engine describes it."""
    index, held, known = PrefixIndex(), Held(set), set[int]()
    chunks = {chunk(number).hashes[-1]: chunk(number) for number in range(12)}
    state = PublishedState(partial(index.tiers, 0), lambda layout, block: chunks[block] if block in known else None)
    state.use({"m": frozenset(GROUPS[:1])})
    now: dict[int, Tier] = {}
    described = set[int]()
    for number, tier, engine_reports in steps:
        last = chunk(number).hashes[-1]
        key = index_key(GROUPS[0].namespace, block(last))
        if engine_reports:
            known.add(last)
        else:
            known.discard(last)
        index.apply(0, pack_keys([key]), tier)
        state.add_keys([key] * (tier != Tier.GONE), [GROUPS[0].namespace] * (tier != Tier.GONE))
        apply(held, state.update([key]))
        now[last] = tier
        described = {each for each in described | {last} & known if now[each] != Tier.GONE}
        for place in (Tier.DRAM, Tier.SSD):
            here = [each for each, where in now.items() if where == place]
            blocks = {one for each in here for one in (chunks[each].hashes if each in described else [each])}
            assert held["m", MEDIA[place], None] == blocks
        late = Held(set)
        apply(late, state.everything())
        assert {each: some for each, some in late.items() if some} == {
            each: some for each, some in held.items() if some
        }


def test_group_fields_match_vllm() -> None:
    index = PrefixIndex()
    state = PublishedState(partial(index.tiers, 0))
    state.use(CACHES)
    kinds = []
    for each in GROUPS:
        key = index_key(each.namespace, block(1))
        state.add_keys([key], [each.namespace])
        index.apply(0, pack_keys([key]), Tier.DRAM)
        [[event]] = state.update([key]).values()
        assert isinstance(event, BlockStored)
        kinds.append((event.group_idx, event.kv_cache_spec_kind, event.kv_cache_spec_sliding_window))
    assert kinds == [(None, None, None), (1, "sliding_window", 128), (2, "mamba", None)]


def test_topic_with_several_caches_is_not_published() -> None:
    new_weights = layout(revision="r2")
    everything = [*LAYOUTS, new_weights]
    caches = current(live(GROUPS), everything, {})
    assert caches == {"m": frozenset(GROUPS)}
    caches = current(live([OTHER]), everything, caches)
    assert caches == CACHES  # an engine that restarts finds its blocks again
    assert by_topic(caches, "kv@{model}") == {"kv@m": frozenset(GROUPS), "kv@other": frozenset([OTHER])}
    assert by_topic(caches, "kv") == {"kv": frozenset()}
    caches = current(live([new_weights, GROUPS[0], OTHER]), everything, caches)
    assert caches == {"m": frozenset(), "other": frozenset([OTHER])}
    assert current(live([new_weights]), everything, caches)["m"] == {new_weights}
    assert current({}, [OTHER], CACHES) == {"other": frozenset([OTHER])}
    assert live([layout(hash_algo=""), layout(rank=1, world=2)]) == {}


def test_engine_maps_to_only_cache_or_named_model() -> None:
    caches = live([GROUPS[0], OTHER])
    assert (cache_of(caches, "m"), cache_of(live([OTHER]), "")) == ({GROUPS[0]}, {OTHER})
    why = [cache_of(caches, ""), cache_of(caches, "x"), cache_of(live([GROUPS[0], layout(tenant="t")]), "m")]
    words = ["several models", "cache open for x", "several caches"]
    assert all(isinstance(each, str) and word in each for each, word in zip(why, words, strict=True))


def test_blocks_of_hybrid_models_do_not_count_as_in_hbm() -> None:
    assert indexed_layout(frozenset([OTHER])) == OTHER
    assert not any(
        map(indexed_layout, [frozenset(GROUPS), frozenset(GROUPS[1:2]), frozenset([layout(window_tokens=64)])])
    )
