"""Which of SGLang's pools make up a checkpoint, and which checkpoint an answer belongs to."""

from unittest.mock import MagicMock

import pytest

from p2pkv.agent.placement.sglang_pools import Answers
from p2pkv.index.chain import Chain
from p2pkv.query.hybrid_groups import groups_of
from p2pkv.store.eviction.checkpoints import Checkpoint, CheckpointTable
from p2pkv.types import Layout

KV = Layout(
    model="m",
    revision="1",
    kv_dtype="bfloat16",
    block_tokens=64,
    block_bytes=4096,
    order="pages/from 0",
    engine="sglang",
    engine_format="sglang-1.0.1/tp1/all=1",
)
STATE = KV.replace(group=1, window_tokens=1, block_bytes=8192, order="states/from 0")
PROMPT = Chain.of(KV.namespace, [bytes([number]) * 32 for number in range(20)])


def test_a_replicated_pool_has_the_anchors_of_all_ranks():
    states = [STATE.replace(rank=rank, world=2) for rank in range(2)]
    layouts = [KV, *states]
    assert [groups_of(each, layouts) for each in layouts] == [layouts] * 3


def test_shared_heads_take_the_anchors_from_a_stopped_engine_that_kept_each_ranks_copy():
    copies = [KV.replace(rank=rank, world=2) for rank in range(2)]
    states = [STATE.replace(rank=rank, world=2) for rank in range(2)]
    assert groups_of(KV, [*copies, *states, KV]) == [KV, *states]
    assert groups_of(states[1], [KV, *states, *copies]) == [copies[1], states[1]]


def test_shared_heads_keep_their_checkpoints_beside_a_stopped_engine_that_kept_each_ranks_window():
    window = STATE.replace(group=2, window_tokens=128)
    copies = [pool.replace(rank=rank, world=2) for rank in range(2) for pool in (KV, window)]
    layouts = [*copies, KV, window]
    assert groups_of(KV, layouts) == groups_of(window, layouts) == [KV, window]


def test_shared_heads_anchor_the_states_of_the_newest_number_of_ranks():
    halves = [STATE.replace(rank=rank, world=2) for rank in range(2)]
    quarters = [STATE.replace(rank=rank, world=4, block_bytes=4096) for rank in range(4)]
    layouts = [KV, *halves, *quarters]
    assert groups_of(KV, layouts) == [KV, *quarters]
    assert groups_of(halves[0], layouts) == [halves[0]]


def test_shared_heads_take_the_anchors_from_a_stopped_engine_whose_pages_included_the_drafter():
    copies = [KV.replace(rank=rank, world=2, block_bytes=6144, order="both/from 0") for rank in range(2)]
    states = [STATE.replace(rank=rank, world=2) for rank in range(2)]
    drafter = [KV.replace(rank=rank, world=2, group=99, block_bytes=2048) for rank in range(2)]
    assert groups_of(KV, [*copies, *states, KV, *drafter]) == [KV, *states]


def test_states_keep_their_anchors_beside_a_newer_engine_with_fewer_ranks():
    halves = [KV.replace(rank=rank, world=2, block_bytes=2048) for rank in range(2)]
    state = STATE.replace(rank=1, world=2)
    assert groups_of(state, [*halves, state, KV, STATE]) == [halves[1], state]


@pytest.mark.parametrize(
    "earlier",
    [
        [KV.replace(order="other/from 0"), STATE.replace(window_tokens=0, block_tokens=1)],
        [KV.replace(block_tokens=128), STATE.replace(block_tokens=128)],
    ],
    ids=["older-connector", "other-page-size"],
)
def test_the_layouts_of_a_stopped_engine_take_no_anchors(earlier):
    layouts = [*earlier, KV, STATE]
    assert groups_of(KV, layouts) == groups_of(STATE, layouts) == [KV, STATE]


def test_an_answer_belongs_to_its_own_turn_if_that_includes_the_previous_answer():
    table = CheckpointTable(MagicMock(), MagicMock(), MagicMock(), lambda blocks, now: None)
    answers = Answers()

    def look_up(position, branches):
        table.add(Checkpoint(PROMPT[position - 1 : position], {}, branches, 0.0))

    def store(start, end):
        answers.on_store(table, PROMPT[start:end], [KV, STATE])

    def answer_ends(position):
        states = table.get(PROMPT.unpacked[position - 1]).answers[STATE.namespace]
        return [PROMPT.hashes.index(each) + 1 for each in states.hashes]

    look_up(4, branches=0)
    store(4, 6)
    store(6, 8)
    look_up(8, branches=1)
    look_up(12, branches=0)
    store(8, 12)
    store(12, 16)
    assert answer_ends(4) == [6, 8]
    assert answer_ends(12) == [16]
