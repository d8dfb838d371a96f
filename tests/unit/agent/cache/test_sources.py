"""The tier that a lookup reports for each block."""

from __future__ import annotations

import pytest

from p2pkv.agent.cache.service import _source_codes
from p2pkv.fetch.plan import IN_ARENA, IN_PAGES, IN_SHARED, ON_DISK, Source
from p2pkv.types import Tier
from p2pkv.wire.token_sources import SOURCE_BY_CODE


@pytest.mark.parametrize(
    ("holders", "source"),
    [
        ((IN_ARENA,), "memory"),
        ((Source(9, Tier.HBM), IN_PAGES), "memory"),
        ((Source(9, Tier.DRAM), ON_DISK, IN_SHARED), "peer"),
        ((Source(9, Tier.SSD), ON_DISK), "disk"),
        ((Source(9, Tier.SSD), IN_SHARED), "peer"),
        ((IN_SHARED,), "shared"),
    ],
)
def test_block_counts_for_its_fastest_tier(holders: tuple[Source, ...], source: str) -> None:
    codes = _source_codes(bytes(3), [(range(2), holders), (range(2, 3), ())])
    assert [SOURCE_BY_CODE[code] for code in codes] == [source, source, "any_tier"]
