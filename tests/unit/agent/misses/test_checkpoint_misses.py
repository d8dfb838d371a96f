"""Gives causes to the misses of hybrid models, with the real index and under virtual time."""

from __future__ import annotations

import pytest

from p2pkv.agent.misses.checkpoints import CheckpointHistory
from p2pkv.agent.misses.counter import PREFILL_WAIT_S
from p2pkv.agent.misses.lookups import UnreportedLookups
from p2pkv.index.chain import Chain
from p2pkv.query.hybrid_groups import HybridModels
from p2pkv.query.kv_groups import PAGED_ENGINE
from p2pkv.types import Layout, Tier
from p2pkv.wire.engine import Matched
from tests.unit.agent.misses.counted_cell import Cell

BLOCK_TOKENS = 16
STATE = 1
WINDOW = 3 * BLOCK_TOKENS


class Model(Cell):
    """A cell with one model. A block is cached (C), evicted (E), lost with its node (L), or was never stored (-)."""

    def __init__(self, *windows, records=1 << 16, **fields):
        super().__init__(records)
        fields = {"model": "m", "revision": "r", "kv_dtype": "bf16", "engine": PAGED_ENGINE} | fields
        full = Layout(block_tokens=BLOCK_TOKENS, block_bytes=4096, **fields)
        self.layouts = [full] + [full.replace(group=1 + at, window_tokens=each) for at, each in enumerate(windows)]
        self.lookups = UnreportedLookups(self.counter, lambda: self.now)
        self.history = CheckpointHistory(self.index, HybridModels(lambda: self.layouts).groups, self.cached)

    def cached(self, blocks):
        return self.index.contains_any(blocks.keys)

    def prompt(self, *groups):
        """Return a new prompt, given the blocks of the full-attention group and of each windowed one."""
        hashes = [self.rng.randbytes(16) for _ in groups[0]]
        for layout, blocks in zip(self.layouts, groups, strict=True):
            for block_hash, fate in zip(hashes, blocks, strict=True):
                key = Chain.of(layout.namespace, [block_hash]).keys
                if fate != "-":
                    self.index.apply(2 if fate == "L" else 1, key, Tier.DRAM)
                if fate == "E":
                    self.index.apply(1, key, Tier.GONE)
                if fate == "L":
                    self.index.remove_node(2)
        return Chain.of(self.layouts[0].namespace, hashes)

    def look_up(self, prompt, start=0):
        lost = self.history.on_lookup(prompt, start)
        if lost is not None:
            self.lookups.on_lost_checkpoint(prompt, lost)

    def prefill(self, prompt, hit):
        """Report the blocks after a hit as ``P2PKVConnector`` does, one per step."""
        for at in range(hit, len(prompt)):
            block = prompt[at : at + 1]
            if 1 in self.cached(block):
                self.counter.add_reported(0, {"no_checkpoint": BLOCK_TOKENS})
            else:
                self.counter.add_missing(block.keys, BLOCK_TOKENS)

    def blocks(self):
        return {cause: tokens / BLOCK_TOKENS for cause, tokens in self.computed().items()}


@pytest.mark.parametrize(
    ("window", "attention", "checkpoints", "hit", "computed"),
    [
        (STATE, "CCCCCC--", "-C---C--", 6, {"new": 2}),
        (STATE, "CCCCCC--", "-C---E--", 2, {"evicted": 4, "new": 2}),
        (STATE, "CCCCCC--", "-C---L--", 2, {"node_lost": 4, "new": 2}),
        (STATE, "CCCCCC--", "-C------", 2, {"no_checkpoint": 4, "new": 2}),
        (STATE, "CCCCCC--", "EC-E----", 2, {"evicted": 2, "no_checkpoint": 2, "new": 2}),
        (STATE, "CCCCEE--", "-C---E--", 2, {"evicted": 4, "new": 2}),
        (STATE, "CCCCLL--", "-C-E-L--", 2, {"node_lost": 4, "new": 2}),
        (STATE, "CCCC--EE", "-C------", 2, {"no_checkpoint": 2, "new": 2, "evicted": 2}),
        (STATE, "CCCCCC--", "E-C-----", 3, {"no_checkpoint": 3, "new": 2}),
        (WINDOW, "CCCCCC--", "---CEC--", 0, {"evicted": 6, "new": 2}),
        (WINDOW, "CCCCCC--", "----EE--", 0, {"no_checkpoint": 6, "new": 2}),
        (WINDOW, "CCCCCC--", "EE------", 0, {"evicted": 2, "no_checkpoint": 4, "new": 2}),
        (WINDOW, "CCCCCE--", "---EEE--", 0, {"evicted": 6, "new": 2}),
    ],
)
def test_cached_blocks_count_as_evicted_only_before_a_lost_checkpoint(window, attention, checkpoints, hit, computed):
    model = Model(window)
    prompt = model.prompt(attention, checkpoints)
    model.look_up(prompt)
    model.prefill(prompt, hit)
    assert model.blocks() == computed


@pytest.mark.parametrize(("window", "checkpoint"), [(STATE, "---C"), (WINDOW, "-CCC")])
@pytest.mark.parametrize("own_blocks", [0, 4])
def test_edit_does_not_count_a_superseded_checkpoint_but_the_next_turn_counts_the_last(window, checkpoint, own_blocks):
    model = Model(window)
    second_turn = model.prompt("CCCC----", checkpoint + "----")
    model.look_up(second_turn, own_blocks)
    model.index.apply(1, second_turn[4:].keys, Tier.DRAM)
    windows = Chain.of(model.layouts[1].namespace, second_turn.hashes)
    model.index.apply(1, windows[-checkpoint.count("C") :].keys, Tier.DRAM)
    model.index.apply(1, windows.keys, Tier.GONE)

    edited = Chain.join([second_turn[:5], model.prompt("--", "--")])
    model.look_up(edited)
    model.prefill(edited, 0)
    assert model.blocks() == {"no_checkpoint": 5, "new": 2}

    third_turn = Chain.join([second_turn, model.prompt("--", "--")])
    model.look_up(third_turn)
    model.prefill(third_turn, 0)
    assert model.blocks() == {"no_checkpoint": 5, "new": 4, "evicted": 8}


def test_turn_that_ends_in_the_same_block_supersedes_nothing():
    model = Model(STATE)
    prompt = model.prompt("CCCC", "---C")
    model.look_up(prompt)
    model.index.apply(1, Chain.of(model.layouts[1].namespace, prompt.hashes).keys, Tier.GONE)
    model.look_up(prompt)
    model.prefill(prompt, 0)
    assert model.blocks() == {"evicted": 4}


def test_dense_model_has_no_checkpoints():
    model = Model()
    assert model.history.on_lookup(model.prompt("CCEE--"), 0) is None


def test_groups_with_different_block_sizes_resume_at_common_boundaries():
    model = Model(STATE)
    model.layouts[1] = model.layouts[1].replace(block_tokens=2 * BLOCK_TOKENS)
    prompt = model.prompt("CCCCCCC-", "-C---E--")
    model.look_up(prompt)
    model.prefill(prompt, 2)
    assert model.blocks() == {"evicted": 4, "no_checkpoint": 1, "new": 1}


@pytest.mark.parametrize(("other", "cause"), [("---C", "evicted"), ("----", "no_checkpoint")])
def test_checkpoint_needs_every_group(other, cause):
    model = Model(STATE, STATE)
    prompt = model.prompt("CCCC", "---E", other)
    model.look_up(prompt)
    model.prefill(prompt, 0)
    assert model.blocks() == {cause: 4}


def test_window_may_begin_in_the_engines_own_hit():
    model = Model(WINDOW)
    prompt = model.prompt("----CC", "----EE")
    model.look_up(prompt, start=4)
    model.prefill(prompt, 4)
    assert model.blocks() == {"evicted": 2}


def test_age_counts_from_the_checkpoints_eviction():
    model = Model(STATE)
    prompt = model.prompt("CCCC", "---E")
    model.wait(45)
    model.look_up(prompt)
    model.prefill(prompt, 0)
    totals = model.counter.totals()
    assert totals.evicted_by_age == [0, 0, 0, 64, 0, 0, 0, 0, 0]
    assert totals.evicted_token_seconds == 64 * 45


def test_evicted_blocks_stay_evicted_if_checkpoints_may_lie_inside_blocks():
    model = Model(STATE, hash_block_tokens=4)
    prompt = model.prompt("CCEE--", "------")
    model.look_up(prompt)
    model.prefill(prompt, 0)
    assert model.blocks() == {"evicted": 4, "new": 2}


def test_repeated_and_aborted_lookups_do_not_turn_a_later_branch_into_an_eviction():
    model = Model(STATE)
    shared = model.prompt("CCCC", "---E")
    model.look_up(shared)
    model.look_up(shared)
    model.prefill(shared, 0)
    model.prefill(model.prompt("CC", "--"), 0)
    model.look_up(model.prompt("CCCC", "---E"))
    model.wait(PREFILL_WAIT_S)
    model.prefill(model.prompt("CCC", "---"), 0)
    assert model.blocks() == {"evicted": 4, "no_checkpoint": 5}


@pytest.mark.parametrize(
    ("window", "lost"), [(STATE, "-" * 15 + "E"), (STATE, "-" * 13 + "E--"), (WINDOW, "-" * 13 + "EEE")]
)
def test_sampled_history_estimates_the_share_of_lost_checkpoints(window, lost):
    model = Model(window, records=1 << 15)
    model.stored(1 << 15, 3)
    model.wait(1)
    assert model.counter.totals().stride == 8
    for _ in range(1_500):
        prompt = model.prompt("C" * 16, lost if model.rng.random() < 0.3 else "-" * 16)
        model.look_up(prompt)
        model.counter.add_reported(0, {"no_checkpoint": 16 * BLOCK_TOKENS})
    assert model.blocks()["evicted"] / (16 * 1_500) == pytest.approx(0.3, abs=0.1)


def test_later_shard_counts_its_lost_checkpoint_only_for_the_shortage():
    model = Model(STATE, rank=1, world=2)
    model.look_up(model.prompt("CCCC", "-C-E"))
    model.look_up(model.prompt("CCCC", "----"))
    assert model.counter.shard_evicted_tokens == 2 * BLOCK_TOKENS
    assert not model.blocks()


@pytest.mark.parametrize(("checkpoints", "computed"), [("-C-E-", {"evicted": 2, "new": 1}), ("-C---", {"new": 1})])
def test_lost_checkpoint_of_a_client_without_reports_counts_once(checkpoints, computed):
    model = Model(STATE, engine="vllm")
    prompt = model.prompt("CCCC-", checkpoints)
    model.lookups.on_lookup(1, prompt[1:], Matched(b"\1\1\1\0", 3, 3, []), BLOCK_TOKENS, own_blocks=1)
    model.look_up(prompt, start=1)
    model.look_up(prompt, start=1)
    assert model.blocks() == computed
