"""Which bytes each worker saves and loads, and which layouts engines get, on real tensors with distinct bytes."""

import ctypes
import itertools
import warnings
from types import SimpleNamespace

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import torch
    from vllm.v1 import kv_cache_interface as kv

    from p2pkv.connectors.vllm.paged.division import ALIGNMENT_BYTES, BlockShape, GroupParts, divide, pool_groups_of
    from p2pkv.connectors.vllm.paged.shards import Parallelism, WorkerInfo, shards_of
    from p2pkv.connectors.vllm.paged.tensors import group_of

from p2pkv.wire.pages import GROUPS_MAX, PagePart

PAGES = 2
TOKENS = 16
VALUES = 64
LAYERS = 3
HEAD_BYTES = TOKENS * VALUES * 2


class Replica:
    """The tensors of all workers. ``hosts`` has each rank's host, and ``groups`` each group's kind and KV heads."""

    def __init__(self, hosts, *groups, is_proven=True, is_empty=False, dcp=1):
        self.parallelism = Parallelism(len(hosts), dcp=dcp)
        workers = [WorkerInfo(rank, "", str(host), "", True) for rank, host in enumerate(hosts)]
        shards = shards_of(workers, self.parallelism)
        self.tensors = []
        self.workers = []
        for rank in range(len(hosts)):
            shard = next(each for each in shards if rank in each.ranks)
            located = {}
            for number, (kind, heads) in enumerate(groups):
                tensors = {f"{number}.{n}": self._tensor(kind, heads, rank, 100 * number + n) for n in range(LAYERS)}
                self.tensors += tensors.values()
                has_proof = is_proven and heads < len(hosts) and kind not in ("latent", "state")
                located[number] = group_of(
                    SimpleNamespace(layer_names=list(tensors), kv_cache_spec=self._spec(kind, heads)),
                    tensors,
                    pages=PAGES,
                    rank=rank,
                    ranks=shard.ranks,
                    parallelism=self.parallelism,
                    head_slices=dict.fromkeys(tensors, heads) if has_proof else {},
                )
            self.workers.append((shard.number, divide(located, rank, shard, shards, self.parallelism)))
        blocks = list({number: worker.shard for number, worker in self.workers}.values())
        self.shapes = [each.stored for each in blocks if each.stored]
        self.groups = pool_groups_of(blocks)
        self.copies_reasons = {each.copies_reason for each in blocks} - {""}
        for tensor in self.tensors if is_empty else ():
            tensor.zero_()

    def _spec(self, kind, heads):
        own_heads = max(1, heads // self.parallelism.tp)
        if kind == "state":
            return kv.MambaSpec(block_size=TOKENS, shapes=((own_heads, TOKENS, VALUES),), dtypes=(torch.int16,))
        shape = {"block_size": TOKENS, "num_kv_heads": own_heads, "head_size": VALUES // 2, "dtype": torch.int16}
        extra = {"latent": {"max_tp_shards": 1}, "packed": {"state_content_bytes": 2 * VALUES}}.get(kind, {})
        return (kv.FullAttentionSpec if hasattr(kv, "FullAttentionSpec") else kv.AttentionSpec)(**shape, **extra)

    def _tensor(self, kind, heads, rank, seed):
        tp, _, dcp = self.parallelism
        generator = torch.Generator().manual_seed(1000 * (rank % dcp) + seed)
        whole = torch.randint(1, 1 << 15, (PAGES, heads, TOKENS, VALUES), dtype=torch.int16, generator=generator)
        first = rank * heads // tp
        own = whole[:, first : first + max(1, heads // tp)].clone(memory_format=torch.contiguous_format)
        if kind == "token-major":
            return own.transpose(1, 2).contiguous().transpose(1, 2)
        if kind == "kernel blocks":
            return own.unflatten(2, (2, -1)).transpose(1, 2).contiguous().flatten(0, 1)
        return own

    @property
    def stored_bytes(self):
        return sum(shape.block_bytes for shapes in self.shapes for shape in shapes.values())

    @property
    def saved_bytes(self):
        return [sum(part.length for parts in worker.saved for part in parts) for _, worker in self.workers]

    def save(self, page):
        """Return a page's blocks by group and rank."""
        assert sum(self.saved_bytes) == self.stored_bytes
        blocks = {
            (group, rank): bytearray(shape.block_bytes)
            for rank, shapes in enumerate(self.shapes)
            for group, shape in shapes.items()
        }
        for shard, worker in self.workers:
            for place, parts in zip(self.groups[shard].loaded, worker.saved, strict=True):
                assert not parts or place[1] == self.groups[shard].stored_rank
                for part in parts:
                    contents = ctypes.string_at(part.address + page * part.stride, part.length)
                    memoryview(blocks[place])[part.offset : part.offset + part.length] = contents
        return blocks

    def load(self, page, blocks):
        for shard, worker in self.workers:
            for place, parts in zip(self.groups[shard].loaded, worker.parts, strict=True):
                for part in parts:
                    contents = bytes(blocks[place][part.offset : part.offset + part.length])
                    ctypes.memmove(part.address + page * part.stride, contents, len(contents))


def shares(source_hosts, hosts, *groups, **arguments):
    """Return whether two replicas have the same layouts. If so, one must load exactly its own KV from the other."""
    source = Replica(source_hosts, *groups, **arguments)
    reader = Replica(hosts, *groups, is_empty=True, **arguments)
    if source.shapes != reader.shapes:
        return False
    for page in range(PAGES):
        reader.load(page, source.save(page))
    assert all(map(torch.equal, reader.tensors, Replica(hosts, *groups, **arguments).tensors)), "WRONG KV"
    return True


def on_hosts(ranks, hosts=1):
    return [rank * hosts // ranks for rank in range(ranks)]


@pytest.mark.parametrize(
    ("kind", "heads", "sharing"),
    [
        ("plain", 4, [1, 2, 4, 8, 16]),
        ("latent", 1, [1, 2, 4, 8, 16]),
        ("token-major", 4, [4, 8, 16]),
        ("kernel blocks", 4, [4, 8, 16]),
        ("packed", 4, [4, 8, 16]),
        ("packed", 1, [1, 2, 4, 8, 16]),
    ],
)
def test_replicated_heads_are_stored_once_and_shared_with_other_sizes(kind, heads, sharing):
    sizes = [1, 2, 4, 8, 16]
    assert Replica(on_hosts(8), (kind, heads)).stored_bytes == LAYERS * heads * HEAD_BYTES
    assert [tp for tp in sizes if shares(on_hosts(8), on_hosts(tp), (kind, heads))] == sharing
    assert [tp for tp in sizes if shares(on_hosts(tp), on_hosts(8), (kind, heads))] == sharing


def test_hybrid_model_shares_only_at_one_size():
    groups = [("plain", 2), ("state", 16)]
    assert [tp for tp in (2, 4, 8, 16) if shares(on_hosts(8), on_hosts(tp), *groups)] == [8]


@pytest.mark.parametrize(
    "groups", [[("latent", 1)], [("plain", 4)], [("plain", 2), ("state", 16)], [("latent", 1), ("state", 16)]], ids=str
)
@pytest.mark.parametrize("hosts", [1, 2, 4])
def test_storing_ranks_save_equally_many_bytes_and_each_byte_once(groups, hosts):
    replica = Replica(on_hosts(8, hosts), *groups)
    assert replica.stored_bytes == LAYERS * HEAD_BYTES * sum(heads for _, heads in groups)
    saving = list(filter(None, replica.saved_bytes))
    assert len(saving) == 8 * len(replica.shapes) // hosts
    assert max(saving) - min(saving) <= 2 * ALIGNMENT_BYTES
    assert shares(on_hosts(8, hosts), on_hosts(8, hosts), *groups)


@pytest.mark.parametrize("dcp", [1, 2])
@pytest.mark.parametrize("hosts", [on_hosts(8, 2), on_hosts(8, 4), [0] * 6 + [1] * 2], ids=str)
def test_equal_hosts_share_with_one_host(hosts, dcp):
    assert shares(hosts, on_hosts(8), ("latent", 1), ("plain", 1), dcp=dcp)
    assert shares(on_hosts(8), hosts, ("latent", 1), ("plain", 1), dcp=dcp)


def test_hosts_with_other_tokens_or_without_proof_store_their_own_blocks():
    assert len(Replica(on_hosts(8, 2), ("latent", 1), dcp=8).shapes) == 2
    assert len(Replica(on_hosts(8, 2), ("plain", 1), is_proven=False).shapes) == 2


@pytest.mark.parametrize(
    ("hosts", "groups", "reason"),
    [
        ([0, 0, 1, 1, 2, 2, 2, 2], [("plain", 2), ("state", 16)], "unequal numbers of hosts"),
        ([0, 0, 0, 1], [("plain", 2)], "only some layers or heads"),
        (on_hosts(4, 4), [("latent", 1)] * (GROUPS_MAX // 4) + [("state", 4)], "more than 64 byte ranges"),
    ],
    ids=["only some hosts are equal", "a head spans hosts", "too many ranges"],
)
def test_hosts_keep_their_copies_and_say_why_if_their_groups_cannot_be_divided(hosts, groups, reason):
    replica = Replica(hosts, *groups)
    assert all(len(each.loaded) == len(groups) for each in replica.groups)
    assert [reason in each for each in replica.copies_reasons] == [True]
    assert shares(hosts, hosts, *groups)


@pytest.mark.parametrize("page_bytes", [ALIGNMENT_BYTES, HEAD_BYTES])
@pytest.mark.parametrize(
    "heads_by_group",
    [[[1]], [[2]], [[8]], [[1, 8]], [[1, 2]], [[1], [8]], [[2], [8]], [[4], [1]], [[], [8]]],
    ids=str,
)
def test_a_reason_is_given_exactly_if_bytes_are_stored_twice(heads_by_group, page_bytes):
    """Covers every placement of 8 consecutive ranks on hosts. A group has the number of heads of each layer."""
    parallelism = Parallelism(8)

    def group_on(shard, heads):
        block_bytes = page_bytes * sum(map(len, parallelism.slices_held(shard.ranks, heads)))
        return GroupParts(BlockShape(block_bytes, ""), [PagePart(0, page_bytes, 0, 0) for _ in heads], heads, [])

    for is_next_host in itertools.product((0, 1), repeat=7):
        hosts = itertools.accumulate(is_next_host, initial=0)
        shards = shards_of([WorkerInfo(rank, "", str(host), "", True) for rank, host in enumerate(hosts)], parallelism)
        blocks = []
        for shard in shards:
            groups = {number: group_on(shard, heads) for number, heads in enumerate(heads_by_group)}
            blocks.append(divide(groups, shard.ranks[0], shard, shards, parallelism).shard)
        stored_bytes = sum(shape.block_bytes for each in blocks for shape in each.stored.values())
        distinct_bytes = page_bytes * sum(map(sum, heads_by_group))
        assert any(each.copies_reason for each in blocks) == (stored_bytes > distinct_bytes), is_next_host


@pytest.mark.parametrize(
    ("hosts", "group", "arguments", "released", "is_unchanged"),
    [
        (on_hosts(2), ("plain", 4), {}, "any-tp/layers:4f03b40ae0c14d40", True),
        (on_hosts(8), ("latent", 1), {}, "any-tp/layers:3d59edcd37befbe4", True),
        (on_hosts(1), ("packed", 1), {}, "tp1/layers:3d59edcd37befbe4", True),
        (on_hosts(4), ("packed", 4), {}, "tp4/layers:4f03b40ae0c14d40", True),
        (on_hosts(2), ("token-major", 4), {}, "tp2/layers:b7d302ddb133d2f3", True),
        (on_hosts(4), ("state", 16), {}, "tp4/layers:48141824377aa848", True),
        (on_hosts(4, 2), ("plain", 4), {}, "tp4.pcp1.dcp1/ranks:0,1/layers:e4d1be75d0451431", True),
        (on_hosts(4), ("latent", 1), {"dcp": 2}, "tp4.pcp1.dcp2/ranks:0,1,2,3/layers:e4d1be75d0451431", True),
        (on_hosts(8), ("plain", 4), {"is_proven": False}, "any-tp/layers:852c5191590e9d16", True),
        (on_hosts(8), ("plain", 4), {}, "any-tp/layers:852c5191590e9d16", False),
        (on_hosts(8), ("packed", 4), {}, "tp8/layers:852c5191590e9d16", False),
        (on_hosts(8, 2), ("plain", 4), {}, "tp8.pcp1.dcp1/ranks:0,1,2,3/layers:4f03b40ae0c14d40", False),
        (on_hosts(8, 2), ("latent", 1), {}, "tp8.pcp1.dcp1/ranks:0,1,2,3/layers:3d59edcd37befbe4", False),
    ],
)
def test_layout_of_release_1_5_0_is_kept_only_for_the_same_blocks(hosts, group, arguments, released, is_unchanged):
    """``released`` is the ``order`` that the release gives the first shard."""
    assert (Replica(hosts, group, **arguments).shapes[0][0].order == released) == is_unchanged
