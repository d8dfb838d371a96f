"""A kept arena is replaced only if the settings ask for another size or other pages."""

import pytest

from p2pkv.config import Store
from p2pkv.keeper import room
from p2pkv.keeper.protocol import Manifest
from p2pkv.store.arena import ArenaBacking, ArenaPages


@pytest.mark.parametrize(
    ("capacity", "huge_pages", "expected"),
    [
        ("25%", "auto", True),
        ("25%", "huge", True),
        ("64MiB", "auto", True),
        ("65MiB", "huge", True),
        ("66MiB", "auto", False),
        ("63MiB", "auto", False),
        ("30%", "auto", False),
        ("25%", "thp", False),
        ("64MiB", "none", False),
    ],
)
def test_settings_that_an_arena_satisfies(capacity, huge_pages, expected):
    label = room.arena_label(Store(capacity="25%", huge_pages="auto"))
    manifest = Manifest(label, ArenaBacking(ArenaPages.HUGETLB, 2 << 20, ""))
    assert room.satisfies(Store(capacity=capacity, huge_pages=huge_pages), manifest, 64 << 20) == expected
