"""Compare the computed copy ranges (runs) with a byte-by-byte model."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.connectors.gpu.device import PageCopy
from p2pkv.connectors.gpu.runs import overlaps, runs_of
from p2pkv.errors import LayoutMismatch
from p2pkv.wire.pages import PagePart

LAYERS, LAYER_BYTES, PAGES = 2, 12, 6
shapes = st.tuples(st.sampled_from([1, 2, 3, 4]), st.booleans())
pages = st.permutations(range(PAGES))


def parts(ranks, by_layer, rank):
    size = LAYER_BYTES // ranks
    apart, stride = (PAGES * size, size) if by_layer else (size, LAYERS * size)
    return [PagePart(n * LAYER_BYTES + rank * size, size, n * apart, stride) for n in range(LAYERS)]


def memory(some, pages):
    """Map each address to the (block, offset) that it holds."""
    return {
        part.address + page * part.stride + at: (block, part.offset + at)
        for part in some
        for block, page in enumerate(pages)
        for at in range(part.length)
    }


@given(shapes, shapes, pages, pages, st.integers(1, PAGES), st.integers(0, 3))
def test_each_local_byte_is_read_once_from_the_right_address(ours, theirs, here, there, count, rank):
    own, others = parts(*ours, rank % ours[0]), [parts(*theirs, n) for n in range(theirs[0])]
    read = [
        (to + at, memory(others[n], there)[source + at])
        for n, shared in overlaps(own, others, rank % ours[0], ours[0]).items()
        for to, source, length in runs_of(shared, here[:count], there[:count])
        for at in range(length)
    ]
    assert sorted(read) == sorted(memory(own, here[:count]).items())


@pytest.mark.parametrize(("by_layer", "runs"), [(True, 4), (False, 2)])
def test_ranges_adjacent_on_both_sides_are_merged(by_layer, runs):
    own = parts(1, by_layer, 0)
    assert len(runs_of(overlaps(own, [own], 0)[0], [2, 1, 3], [1, 0, 4])) == runs


def test_ranks_with_the_same_bytes_each_serve_one_reader_and_missing_bytes_are_refused():
    whole = parts(1, True, 0)
    assert [list(overlaps(whole, [whole, whole], rank, 2)) for rank in range(2)] == [[0], [1]]
    assert [list(overlaps(whole, [whole, whole], rank, 4)) for rank in range(4)] == [[0], [0], [1], [1]]
    for rank in (0, 1):
        with pytest.raises(LayoutMismatch):
            overlaps(whole, [parts(2, True, rank)], 0)


@pytest.mark.parametrize("readers", [1, 2, 4])
def test_fewer_readers_take_equally_many_bytes_from_each_equal_rank(readers):
    remote = [parts(2, True, rank // 2) for rank in range(4)]
    read_bytes = [0] * len(remote)
    for rank in range(readers):
        own = parts(min(readers, 2), True, rank * min(readers, 2) // readers)
        for number, shared in overlaps(own, remote, rank, readers).items():
            read_bytes[number] += sum(each.length for each in shared)
    assert len(set(read_bytes)) == 1


@pytest.mark.parametrize("stride", [8, 32], ids=["a tensor per layer", "layers side by side"])
def test_runs_are_sorted_and_adjacent_layers_of_a_page_are_merged(stride):
    layer_distance = 8 if stride == 32 else 1_000
    parts = [PagePart(8 * layer, 8, layer * layer_distance, stride) for layer in (1, 0)]
    runs = PageCopy.load(parts, [3, 1], 5_000, [0, 100]).runs().tolist()
    if stride == 32:
        assert runs == [[32, 5_100, 16], [96, 5_000, 16]]
    else:
        assert runs == [[8, 5_100, 8], [24, 5_000, 8], [1_008, 5_108, 8], [1_024, 5_008, 8]]
