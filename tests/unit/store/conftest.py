"""Fixtures for the store's tests: both implementations, small layouts and keys."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from p2pkv.types import Layout
from tests.unit.store.reference.store import ReferenceStore
from tests.unit.store.single_blocks import SingleBlockStore


def _layout(block_bytes: int = 4096, **fields: object) -> Layout:
    base: dict[str, object] = {"model": "m", "revision": "r", "kv_dtype": "bf16", "block_tokens": 16}
    return Layout(block_bytes=block_bytes, **(base | fields))  # type: ignore[arg-type]


@pytest.fixture
def layout() -> Callable[..., Layout]:
    """``layout(block_bytes, **fields)``: a valid layout."""
    return _layout


@pytest.fixture
def key() -> Callable[[int], bytes]:
    """``key(i)``: the i-th block hash, 16 bytes, all different in their first eight."""
    return lambda i: i.to_bytes(8, "little") + bytes(8)


@pytest.fixture(params=[SingleBlockStore, ReferenceStore], ids=["core", "reference"])
def implementation(request: pytest.FixtureRequest) -> type[SingleBlockStore] | type[ReferenceStore]:
    """The store class under test. Each test runs against both the C++ core and the reference model."""
    return request.param  # type: ignore[no-any-return]
