"""SGLang replicas whose two ranks are on different nodes: hybrid pools, missing shards, dead agents and DCP."""

import random
import uuid

import pytest
import requests

from p2pkv.testing.cell import metric, wait_until
from tests.conformance.replicas import sglang_turns
from tests.conformance.replicas.sglang import BEFORE_1_0
from tests.conformance.replicas.sglang_ranks import PAGE, RANKS, WINDOW, Rank, Replica
from tests.conformance.replicas.tensors import model_folder

# isort: split
from p2pkv.connectors.sglang.offloads import LOCKED_STATES_MIN

# A short run covers only SGLang 1.0.
pytestmark = [pytest.mark.timeout(300), *([pytest.mark.long] if BEFORE_1_0 else [])]
both = pytest.mark.parametrize("connector", ["hicache", "linker"])

EARLY, END = 4 * PAGE, 8 * PAGE  # the prompt's checkpoints
PROMPT = random.Random(0).choices(range(2, 1000), k=END + 2 * PAGE + 1)


@pytest.fixture
def launch(cell, tmp_path):
    """Start replicas of a model that no other test uses. ``nodes`` names each rank's agent."""
    folder, replicas = model_folder(uuid.uuid4().hex, "1"), []

    def launched(connector, model, nodes, dcp=1, tenant="", deadlines_ms=(20_000, 20_000)):
        options = [
            {"socket": getattr(cell, node).socket, "tenant": tenant, "deadline_ms": deadline_ms}
            for node, deadline_ms in zip(nodes, deadlines_ms, strict=True)
        ]
        replicas.append(Replica(tmp_path / str(len(replicas)), connector, model, folder, options, dcp))
        replicas[-1].call(Rank.layouts)  # waits for the start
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
        ("mla/mha", RANKS),
        ("mha+swa/swa", RANKS),
        pytest.param("mla/mla", 1, marks=pytest.mark.long),
        pytest.param("mha/mha", RANKS, marks=pytest.mark.long),
        pytest.param("dsa/mha", RANKS, marks=pytest.mark.long),
        pytest.param("mha+mamba/hybrid", RANKS, marks=pytest.mark.long),
    ],
)
def test_linker_restores_each_ranks_drafter(launch, computed, model, shards):
    computed("linker", model, "ab")
    reader = launch("linker", model, "ba")
    assert reader.cached_tokens(PROMPT) == END
    assert reader.call(Rank.layouts)[0]["kv"].world == shards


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
