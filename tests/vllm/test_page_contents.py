"""Ranks that only add in another order count as equal, and ranks that compute anything else do not."""

import functools

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed here: run `make test-connectors`")

from p2pkv.connectors.pages.contents import ROUNDED_TYPES, PageContents, hold_same_heads  # noqa: E402

TOKENS = 14
HIDDEN = 4096
HEAD_SIZE = 128
EACH_TYPE = pytest.mark.parametrize("dtype", ROUNDED_TYPES, ids=str)


@functools.cache
def computed_kv(order=1, head=0):
    """Return the keys and values after an RMS norm and a projection, whose sums are split into ``order`` parts."""
    hidden = torch.randn(TOKENS, HIDDEN, generator=torch.Generator().manual_seed(0))
    weights = torch.randn(HIDDEN, 2 * HEAD_SIZE, generator=torch.Generator().manual_seed(1 + head)) / HIDDEN**0.5
    weights[:, :HEAD_SIZE] *= 100  # as in the first layer of some models
    parts = torch.arange(HIDDEN).chunk(order)
    squares = sum(hidden[:, part].square().sum(1, keepdim=True) for part in parts)
    normed = (hidden * (squares / HIDDEN).rsqrt()).bfloat16().float()
    return sum(normed[:, part] @ weights[part] for part in parts).clamp(-200, 200)


def contents(kv, dtype, *, is_type_known=True):
    page = torch.zeros(16, 2 * HEAD_SIZE)
    page[:TOKENS] = kv
    return PageContents.of(page.to(dtype), dtype if is_type_known else None)


def are_equal(*pages):
    return hold_same_heads(pages)


def with_neighbors(kv, dtype):
    """Return ``kv`` with every 500th value replaced by the next one of its type."""
    rounded = kv.to(dtype)
    rounded.view(torch.uint8 if dtype.itemsize == 1 else torch.int16).view(-1)[::500] += 1
    return rounded.float()


@EACH_TYPE
def test_sums_in_another_order_are_equal(dtype):
    first = contents(computed_kv(), dtype)
    others = [contents(computed_kv(order), dtype) for order in (2, 64)]
    others.append(contents(with_neighbors(computed_kv(), dtype), dtype))
    assert others[-1] != first
    assert are_equal(first, *others)


@EACH_TYPE
@pytest.mark.parametrize(
    "where",
    [(slice(None), slice(None)), (-1, slice(None)), (-1, slice(HEAD_SIZE, None))],
    ids=["all", "token", "value"],
)
def test_another_heads_kv_differs(dtype, where):
    mixed = computed_kv().clone()
    mixed[where] = computed_kv(head=1)[where]
    assert not are_equal(contents(computed_kv(), dtype), contents(mixed, dtype))


@EACH_TYPE
def test_another_scale_differs(dtype):
    assert not are_equal(contents(computed_kv(), dtype), contents(computed_kv() * 0.97, dtype))


def test_pages_of_an_unknown_type_need_equal_bytes():
    first = contents(computed_kv(), torch.bfloat16, is_type_known=False)
    second = contents(with_neighbors(computed_kv(), torch.bfloat16), torch.bfloat16, is_type_known=False)
    assert are_equal(first, first)
    assert not are_equal(first, second)


def test_overflow_hides_no_difference():
    overflowed = computed_kv().clone()
    overflowed[0, 0] = torch.inf
    assert not are_equal(contents(overflowed, torch.float16), contents(computed_kv(), torch.float16))


def test_underflow_hides_no_difference():
    assert not are_equal(*(contents(computed_kv(head=head) * 1e-30, torch.bfloat16) for head in (0, 1)))


def test_pages_of_zeros_prove_nothing():
    zeros = contents(0, torch.bfloat16)
    assert not are_equal(zeros, zeros)
    assert not are_equal(contents(computed_kv(), torch.bfloat16), zeros)
