from __future__ import annotations

import tempfile
from collections.abc import Iterator

import pytest

from tests.cluster.keepers import keeper_thread


@pytest.fixture
def path() -> Iterator[str]:
    """A socket path on which nothing listens."""
    with tempfile.TemporaryDirectory(prefix="p2pkv-test-") as directory:
        yield f"{directory}/private/keeper.sock"


@pytest.fixture
def keeper(path: str) -> Iterator[str]:
    """The socket path of a running keeper."""
    with keeper_thread(path):
        yield path
