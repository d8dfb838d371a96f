"""The selection of the SGLang benchmark's rows, and their table."""

import json

import pytest

from p2pkv.bench.report import make_report
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks import fetch
from p2pkv_benchmarks.sglang.cases import Case, PoolLayout, System, select
from p2pkv_benchmarks.sglang.run import Rejected, Sessions
from scripts.write_benchmarks import sglang_table


def test_words_narrow_only_their_own_kind():
    assert select(["sglang:peer:latent:node"]) == (list(System), ["latent"], [Case.NODE, Case.PEER])


@pytest.mark.parametrize(
    ("rival", "transports"), [(["sglang:mla"], []), (["kvcr", "sglang"], []), (["sglang"], ["nixl"])]
)
def test_an_invalid_selection_is_rejected(rival, transports):
    with pytest.raises(InvalidArgument):
        fetch.run(rival=rival, transports=transports)


def test_table_shows_a_rejected_layout_as_a_dash():
    system = System.MOONCAKE_LINKER
    rows = [
        Rejected(layout=PoolLayout.DENSE, system=system, reason=""),
        Sessions(layout=PoolLayout.LATENT, system=system, host_bytes=1, host_pool_bytes=0, played=9, kept=6, ideal=7),
    ]
    table = sglang_table(json.loads(make_report("fetch", rows, []).to_json()))
    assert "| `mooncake-linker` | " + "-/-/- | " * 5 + "-/6/- |" in table
