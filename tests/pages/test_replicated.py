"""Loads of blocks that several ranks hold alike, as with latent attention or fewer KV heads than ranks."""

import time

import pytest

from p2pkv.connectors.pages import direct, worker
from tests.cluster.agents import visible
from tests.cluster.blocks import new_keys
from tests.cluster.transports import NIXL, options
from tests.pages.engine import LAYOUT, PATIENCE_S

pytestmark = [pytest.mark.cluster, pytest.mark.parametrize("kind", [NIXL])]

PAGES = range(6)
PROMPT_BYTES = len(PAGES) * LAYOUT.block_bytes
READ_DIRECTLY = 'p2pkv_hbm_served_pages_total{result="intact"}'


def computed(holder, cache):
    keys = new_keys(len(PAGES))
    holder.compute(keys, PAGES)
    visible(cache, keys)
    return keys


@pytest.mark.parametrize(("copies", "save"), [(4, True), (4, False), (2, False)])
def test_replicated_blocks_cross_the_network_once(cluster, start, kind, copies, save):
    a, b = cluster.start(2, **options(kind))
    holder = start(a, ranks=4, copies=copies, save=save)
    reader = start(b, ranks=4, copies=copies)
    cache = b.open(LAYOUT)
    assert reader.load(computed(holder, cache), PAGES)

    keys = computed(holder, cache)
    for late_rank in reader.workers:
        assert late_rank.load(LAYOUT, keys, PAGES, time.monotonic() + PATIENCE_S)
    assert a.metric(READ_DIRECTLY) == 0
    assert b.metric("p2pkv_pulled_bytes_total") == 2 * PROMPT_BYTES


def test_every_copy_is_counted_if_only_the_workers_have_rdma(cluster, start, kind, monkeypatch):
    a, b = cluster.start(2, transport="auto")
    monkeypatch.setattr(worker, "usable_ports", lambda: ["a virtual function"])
    monkeypatch.setattr(direct, "PROBE_S", PATIENCE_S)
    reader = start(b, ranks=2, copies=2)
    assert reader.load(computed(start(a), b.open(LAYOUT)), PAGES)
    assert b.metric("p2pkv_blocks") == 0
    assert b.metric("p2pkv_pulled_bytes_total") == 2 * PROMPT_BYTES
    assert b.metric('p2pkv_get_blocks_total{source="peer"}') == len(PAGES)
