"""SGLang replicas whose two ranks are on different nodes: hybrid pools, missing shards, dead agents and DCP."""

import random
import uuid
from unittest.mock import patch

import pytest
import requests
import torch

from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas import sglang_turns
from tests.conformance.replicas.sglang import BEFORE_1_0
from tests.conformance.replicas.sglang_ranks import DTYPE, LAYERS, PAGE, RANKS, WINDOW, Rank, Replica
from tests.conformance.replicas.tensors import model_folder

# isort: split
from sglang.srt.mem_cache import memory_pool
from sglang.srt.runtime_context import get_context

from p2pkv.connectors.sglang.offloads import LOCKED_STATES_MIN
from p2pkv.connectors.sglang.replicated_heads import _value_types_of

# A short run covers only SGLang 1.0.
pytestmark = [pytest.mark.timeout(300), *([pytest.mark.long] if BEFORE_1_0 else [])]
both = pytest.mark.parametrize("connector", ["hicache", "linker"])

EARLY, END = 4 * PAGE, 8 * PAGE  # the prompt's checkpoints
PROMPT = random.Random(0).choices(range(2, 1000), k=END + 2 * PAGE + 1)


@pytest.fixture
def launch(cell, tmp_path):
    """Start replicas of a model that no other test uses. ``nodes`` names each rank's agent."""
    folder, replicas = model_folder(uuid.uuid4().hex, "1"), []

    def launched(connector, model, nodes, dcp=1, tenant="", deadlines_ms=(20_000, 20_000), warms_up=True):
        options = [
            {"socket": getattr(cell, node).socket, "tenant": tenant, "deadline_ms": deadline_ms}
            for node, deadline_ms in zip(nodes, deadlines_ms, strict=True)
        ]
        replicas.append(Replica(tmp_path / str(len(replicas)), connector, model, folder, options, dcp))
        replicas[-1].call(Rank.layouts)  # waits for the start
        if warms_up:
            replicas[-1].call(Rank.warm_up)
        return replicas[-1]

    yield launched
    for replica in replicas:
        replica.close()


@pytest.fixture
def computed(cell, launch):
    def by(*arguments, **named):
        (writer := launch(*arguments, **named)).call(Rank.compute, PROMPT, [EARLY, END])
        cell.wait_for_gossip()
        return writer

    return by


def serve(cell, replica):
    """Return the engine's cached tokens, and the number of blocks that the agents count as hits meanwhile."""

    def hits():
        agents, sources = (cell.a, cell.b), ("local", "peer")
        return sum(metric(agent, "p2pkv_get_blocks_total", source=source) for agent in agents for source in sources)

    before = hits()
    return replica.cached_tokens(PROMPT), hits() - before


def computed_tokens(cell):
    return sum(metric(agent, "p2pkv_computed_tokens_total") for agent in (cell.a, cell.b))


def hit_of(tokens, model, dcp=1):
    """Return what ``serve`` returns if the ranks read exactly the blocks of a prefix."""
    pages = tokens // (PAGE * dcp)
    further = {"mamba": 1, "swa": WINDOW // PAGE, "dsa": pages}.get(model.rpartition("+")[2], 0)
    return tokens, RANKS * (pages + further) if tokens else 0


@both
@pytest.mark.parametrize("model", ["mla", "mha+mamba", "mla+mamba", "mha+swa"])
def test_every_rank_restores_every_pool_through_its_own_agent(cell, launch, computed, connector, model):
    computed(connector, model, "ab")
    before = computed_tokens(cell)
    assert serve(cell, launch(connector, model, "ba")) == hit_of(END, model)
    wait_until(lambda: computed_tokens(cell) - before == 2 * PAGE, "the missed pages are not counted exactly once")


@pytest.mark.parametrize(
    ("model", "shards"),
    [
        ("mla/mha", {"kv": 1, "drafter_kv": RANKS}),
        ("mha+swa/swa", {"kv": RANKS, "swa": RANKS}),
        pytest.param("mla/mla", {"kv": 1}, marks=pytest.mark.long),
        pytest.param("mha/mha", {"kv": RANKS}, marks=pytest.mark.long),
        pytest.param("mqa/mqa", {"kv": 1}, marks=pytest.mark.long),
        pytest.param("gqa/mqa", {"kv": RANKS, "drafter_kv": 1}, marks=pytest.mark.long),
        pytest.param("dsa/mha", {"kv": 1, "drafter_kv": RANKS, "indexer": 1}, marks=pytest.mark.long),
        pytest.param("mha+mamba/hybrid", {"kv": RANKS, "mamba": RANKS}, marks=pytest.mark.long),
        pytest.param(
            "mqa+swa/swa", {"kv": 1, "swa": 1, "drafter_kv": RANKS, "drafter_swa": RANKS}, marks=pytest.mark.long
        ),
    ],
)
def test_linker_restores_each_ranks_drafter(launch, computed, model, shards):
    computed("linker", model, "ab")
    reader = launch("linker", model, "ba")
    assert reader.cached_tokens(PROMPT) == END
    assert shards_of(reader) == shards


def shards_of(replica):
    (shards,) = {tuple((name, each.world) for name, each in layouts.items()) for layouts in replica.call(Rank.layouts)}
    return dict(shards)


def stored_blocks(cell):
    return sum(metric(agent, "p2pkv_blocks") for agent in (cell.a, cell.b))


def reports_kept_copies(agent):
    return "once for each rank" in requests.get(f"{agent.http}/v1/status", timeout=60).text


@pytest.mark.parametrize(
    ("model", "further_blocks"),
    [("mqa+mamba", 2 * RANKS), pytest.param("mqa+swa", END // PAGE, marks=pytest.mark.long), ("mla+mamba", 2 * RANKS)],
)
def test_equal_ranks_on_two_nodes_store_each_head_once(cell, launch, computed, model, further_blocks):
    before = stored_blocks(cell)
    computed("linker", model, "ab", warms_up=False)
    assert stored_blocks(cell) - before == END // PAGE + further_blocks
    assert launch("linker", model, "ba").cached_tokens(PROMPT) == END


@pytest.mark.parametrize("model", ["mqa", "mla"])
def test_equal_ranks_of_a_node_divide_their_saves(launch, model):
    """All nodes of the prompt are offloaded at once, so no rank may take another's pending pages for lost."""
    writer = launch("linker", model, "aa")
    assert writer.call(sglang_turns.count_saved_pages, PROMPT, [3 * PAGE, 4 * PAGE, 6 * PAGE, END]) == [5, 3]
    assert launch("linker", model, "aa").cached_tokens(PROMPT) == END


@pytest.mark.parametrize("warms_up", [True, False])
def test_ranks_that_differ_in_one_layer_keep_their_copies_and_say_so(cell, launch, warms_up):
    writer = launch("linker", "irregular", "ab", warms_up=warms_up)
    assert writer.cached_tokens(PROMPT) == 0
    writer.call(Rank.compute, PROMPT, [END])
    cell.wait_for_gossip()
    assert launch("linker", "irregular", "ba").cached_tokens(PROMPT) == END
    assert shards_of(writer) == {"kv": RANKS}
    wait_until(lambda: reports_kept_copies(cell.a), "the status does not show the copies")


@pytest.mark.parametrize("dtype", [pytest.param("bfloat16", marks=pytest.mark.long), "float8_e4m3fn"])
@pytest.mark.parametrize(
    ("difference", "shards"), [("rounding", 1), ("scale", RANKS), pytest.param("head", RANKS, marks=pytest.mark.long)]
)
def test_ranks_may_differ_only_by_rounding(launch, dtype, difference, shards):
    replica = launch("linker", f"mqa:{dtype}", "ab", warms_up=False)
    replica.call(sglang_turns.warm_up_with_difference, difference)
    assert replica.cached_tokens(PROMPT) == 0
    assert replica.call(sglang_turns.are_layouts_final) == [True] * RANKS
    assert shards_of(replica) == {"kv": shards}


def test_scales_and_packed_formats_are_not_compared_as_values():
    fp8 = torch.float8_e4m3fn
    with get_context().override_server_args(device="cpu"):
        scaled = memory_pool.MHATokenToKVPoolMXFP8(PAGE, PAGE, DTYPE, 1, 32, 1, "cpu", False)
        packed = memory_pool.MLATokenToKVPool(
            PAGE, PAGE, fp8, 48, 16, 1, "cpu", False, use_dsa=True, override_kv_cache_dim=96
        )
    assert _value_types_of(scaled) == {each.data_ptr(): fp8 for each in (*scaled.k_buffer, *scaled.v_buffer)}
    assert _value_types_of(packed) == {}
    with patch.object(type(scaled), "is_quantized_kv_cache", True, create=True):
        assert _value_types_of(scaled) == {}


def test_ranks_load_no_shared_head_until_every_layer_has_been_compared(launch, computed):
    computed("linker", "mqa", "ab")
    reader = launch("linker", "irregular", "ab", warms_up=False)
    reader.call(Rank.warm_up, range(LAYERS - 1))
    assert reader.cached_tokens(PROMPT) == 0


def test_a_rank_that_cannot_read_its_pages_leaves_no_other_waiting(launch):
    replica = launch("linker", "mqa", "ab")
    replica.call(sglang_turns.fail_samples_on, 1)
    assert replica.cached_tokens(PROMPT) == 0
    replica.call(Rank.compute, PROMPT, [END])
    assert shards_of(replica) == {"kv": RANKS}


def test_equal_pages_alone_do_not_make_ranks_equal(computed):
    assert shards_of(computed("linker", "dummy", "ab")) == {"kv": RANKS}


@both
@pytest.mark.parametrize(
    ("model", "dropped", "usable", "surplus"),
    [
        pytest.param("mha", [(1, "kv", END - PAGE)], END - 2 * PAGE, 2, id="page"),
        pytest.param("mha+mamba", [(1, "mamba", END)], EARLY, 5, id="last-state"),
        pytest.param("mha+mamba", [(0, "kv", END)], EARLY, 5, id="page-before-state"),
        pytest.param("mha+mamba", [(0, "mamba", EARLY), (1, "mamba", END)], 0, 9 + 5, id="no-common-state"),
        pytest.param("mha+swa", [(1, "swa", END - PAGE)], END - 2 * PAGE, 4, id="window"),
    ],
)
def test_only_the_prefix_that_all_ranks_have_is_used(
    cell, launch, computed, connector, model, dropped, usable, surplus
):
    """A linker fetches its own longest prefix before the ranks agree, and so reads ``surplus`` blocks in vain."""
    writer = computed(connector, model, "ab")
    for rank, pool, end in dropped:
        writer.call(Rank.drop, rank, pool, PROMPT[:end])
    cell.wait_for_gossip()
    cached, blocks = serve(cell, launch(connector, model, "ba"))
    used_blocks = blocks - surplus if connector == "linker" else blocks
    assert (cached, used_blocks) == hit_of(usable, model)


@both
def test_attention_is_not_restored_without_a_state_that_the_index_promised(cell, launch, computed, connector):
    writer, reader = computed(connector, "mha+mamba", "ab"), launch(connector, "mha+mamba", "ba")
    reader.call(Rank.freeze_index, PROMPT)
    writer.call(Rank.drop, 1, "mamba", PROMPT[:END])
    cached, blocks = serve(cell, reader)
    if connector == "linker":
        assert (cached, blocks - 5) == hit_of(EARLY, "mha+mamba")  # only rank 0 reads the later pages and state
    else:
        assert cached == 0


@pytest.mark.parametrize(("model", "usable"), [("mha", END - PAGE), ("mha+mamba", EARLY)])
def test_linkers_agree_when_one_rank_fails_to_fetch_a_page(launch, computed, model, usable):
    writer, reader = computed("linker", model, "ab"), launch("linker", model, "ba")
    reader.call(Rank.freeze_index, PROMPT)
    writer.call(Rank.drop, 1, "kv", PROMPT[:END])
    assert reader.cached_tokens(PROMPT) == usable


@pytest.mark.parametrize("fault", ["killed", pytest.param("stopped", marks=pytest.mark.long)])
def test_all_ranks_recompute_when_one_loses_its_agent(cell, launch, computed, fault):
    """Agent "a" has all shards. Half of the readers lose agent "b" between the index lookup and the fetch."""
    readers = []
    for connector in ("hicache", "linker"):
        computed(connector, "mha+mamba", "aa", tenant=connector)
        readers += [
            launch(connector, "mha+mamba", "ab", tenant=connector, deadlines_ms=(20_000, 500)) for _ in range(2)
        ]
        readers[-1].call(Rank.freeze_index, PROMPT)
    with getattr(cell, fault)(cell.b):
        for reader in readers:
            assert reader.cached_tokens(PROMPT) == 0
            reader.call(Rank.compute, PROMPT, [END])


def test_a_backlog_of_offloads_leaves_state_slots_for_requests(launch):
    replica = launch("linker", "mha+mamba", "ab")
    prompts = [[token] * PAGE for token in range(2, 10)]
    assert replica.call(sglang_turns.insert_unfinished, prompts[:6]) == [6 - LOCKED_STATES_MIN] * RANKS
    replica.call(sglang_turns.collect_offloads)
    assert replica.call(sglang_turns.insert_unfinished, prompts[6:]) == [6] * RANKS


@pytest.mark.parametrize("model", ["mha", "mla", "dsa", "mha+mamba", "mla+mamba"])
def test_linker_restores_each_ranks_tokens_under_dcp(cell, launch, computed, model):
    computed("linker", model, "ab", dcp=2)
    assert serve(cell, launch("linker", model, "ba", dcp=2)) == hit_of(END, model, dcp=2)


def test_a_missing_dcp_shard_ends_the_prefix(cell, launch, computed):
    computed("linker", "mla", "ab", dcp=2).call(Rank.drop, 1, "kv", PROMPT[:END])
    cell.wait_for_gossip()
    cached, blocks = serve(cell, launch("linker", "mla", "ba", dcp=2))
    assert (cached, blocks - 1) == hit_of(END - 2 * PAGE, "mla", dcp=2)  # rank 0 reads its last page in vain


@pytest.mark.parametrize(("dcp", "sizes"), [(1, "(1, 1, 2)"), (2, "(1, 1, 2, 2)")])
def test_layouts_name_dcp_only_if_it_is_enabled(launch, dcp, sizes):
    """Routers hash a prompt by ``block_tokens``, so it must be the page of the radix tree."""
    for rank, layouts in enumerate(launch("linker", "mha", "ab", dcp=dcp).call(Rank.layouts)):
        layout = layouts["kv"]
        assert (layout.engine_format.split("/")[1], layout.rank, layout.block_tokens) == (sizes, rank, PAGE * dcp)


def test_agents_compute_the_keys_of_a_dcp_replica(cell, computed):
    model = computed("linker", "mla+mamba", "aa", dcp=2).call(Rank.layouts)[0]["kv"].model
    answer = requests.post(f"{cell.a.http}/v1/score", json={"model": model, "token_ids": PROMPT}, timeout=60).json()
    assert max(row["depth"] * row["block_tokens"] for row in answer["candidates"]) == END


@pytest.mark.parametrize(("model", "dcp"), [("mla+mamba", 1 if BEFORE_1_0 else 2), ("dsa", 1)])
def test_linker_keeps_the_layout_of_a_model_that_sglang_describes_too(launch, model, dcp):
    replica = launch("linker", model, "ab", dcp=dcp)
    for ours, sglangs in replica.call(Rank.pool_descriptions):
        assert ours == sglangs


def test_sglang_rejects_dcp_for_hicache_backends_other_than_its_own(launch):
    with pytest.raises(RuntimeError, match="HiCache L3 with DCP requires file or Mooncake storage"):
        launch("hicache", "mla", "ab", dcp=2)
