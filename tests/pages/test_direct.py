"""Tests for a page worker's NIXL calls, using a mock NIXL agent."""

import os
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pkv.connectors.pages import direct
from p2pkv.errors import PeerUnavailable
from p2pkv.wire.pages import PagePart, WorkerPages

PAGE = 8192
PARTS = [[PagePart(layer * PAGE, PAGE, (layer + 1) << 32, PAGE) for layer in range(80)]]


@pytest.fixture
def nixl(monkeypatch):
    agent = Mock(**{"transfer.return_value": "DONE", "get_xfer_descs.side_effect": lambda rows, memory: rows})
    module = SimpleNamespace(nixl_agent=lambda name, config: agent, nixl_agent_config=dict)
    monkeypatch.setattr(direct, "load_nixl", lambda: module)
    monkeypatch.delenv("UCX_TLS", raising=False)
    return agent


def worker(memory="VRAM"):
    return WorkerPages("worker", 0, 4096, memory, 0, PARTS)


def read_scattered_pages(reader):
    pages = list(range(0, 2048, 2))
    reader.read("pool", lambda: [worker()], 0, pages, pages, time.monotonic() + 30)


@pytest.mark.parametrize(
    ("memory", "gpu", "transports"),
    [
        ("VRAM", "", "rc,cuda_copy"),
        ("DRAM", "", "rc"),
        ("DRAM", "nvidia", "rc,cuda_copy"),
        ("VRAM", "amd", "rc,rocm_copy"),
    ],
)
def test_gpu_worker_adds_cuda_to_the_agents_ucx_transports(nixl, monkeypatch, memory, gpu, transports):
    monkeypatch.setattr(direct, "has_nvidia_gpu", lambda: gpu == "nvidia")
    monkeypatch.setitem(sys.modules, "nixl_rocm", direct.load_nixl() if gpu == "amd" else None)
    seen = []
    nixl.create_backend.side_effect = lambda *_: seen.append(os.environ["UCX_TLS"])
    direct.DirectReader(worker(memory), [(1 << 32, PAGE)], {"UCX_TLS": "rc"})
    assert seen == [transports]
    assert "UCX_TLS" not in os.environ


def test_other_threads_can_progress_while_a_long_read_is_posted(nixl):
    reader, ended = direct.DirectReader(worker(), [(1 << 32, PAGE)], {}), []

    def descriptors(rows, memory):
        assert not reader._lock.locked()
        reader.progress()
        ended.append(not reader._reads)
        return rows

    nixl.get_xfer_descs.side_effect = descriptors
    read_scattered_pages(reader)
    _, *batches = (len(call.args[1]) for call in nixl.initialize_xfer.call_args_list)
    assert (sum(batches), max(batches)) == (80 * 1024, direct.POST_RUNS)
    assert not any(ended), "a read must not end between two of its batches"


def test_a_read_fails_with_any_of_its_batches(nixl, monkeypatch):
    monkeypatch.setattr(direct, "SETTLE_S", 0.0)
    nixl.transfer.side_effect = ["DONE", "DONE", "ERR"]
    with pytest.raises(PeerUnavailable, match="no reason"):
        read_scattered_pages(direct.DirectReader(worker(), [(1 << 32, PAGE)], {}))
    assert nixl.transfer.call_count == 3
