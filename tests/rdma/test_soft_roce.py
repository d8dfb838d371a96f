"""Block transfers over RDMA, verified by kernel packet counters. ``make test-rdma`` runs them in a virtual machine."""

import contextlib
import functools
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pkv import memfd
from p2pkv.connectors.pages import direct
from p2pkv.transport.nixl import environment, worker
from p2pkv.transport.nixl.slices import DESCRIPTOR_BYTES_MAX, SLICES_MAX, slices
from p2pkv.transport.rails import RAILS_MAX
from p2pkv.types import Status
from tests.cluster import agents, forked, mutant_agent
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys
from tests.pages.engine import LAYOUT, Engine
from tests.rdma.commands import run, unconfined

DEVICES = sorted(Path("/sys/class/infiniband").glob("rxe*"))
pytestmark = [pytest.mark.timeout(600), pytest.mark.skipif(not DEVICES, reason="NO SOFT-ROCE: run `make test-rdma`")]

HOST, MTU, PATIENCE_MS = "10.0.0.1", 4096, 60_000
MIB = make_layout(1 << 20)
SETTINGS = {
    "peer.host": HOST,
    "peer.insecure": "true",
    "transport.nixl_tls": "rc_v",  # or UCX would copy between the processes of this one host
    **dict.fromkeys(("peer.silence_ms", "transport.stall_ms", "store.lease_ttl_ms"), PATIENCE_MS),  # emulation is slow
}


def packets():
    return [int((device / "ports/1/hw_counters/sent_pkts").read_text()) for device in DEVICES]


@contextlib.contextmanager
def over_rdma(size):
    """Assert that the RDMA devices send ``size`` bytes in the block. Yield a list that gets their packet counts."""
    before, sent = packets(), []
    yield sent
    sent += [now - then for now, then in zip(packets(), before, strict=True)]
    assert sum(sent) >= size // MTU, "NOT OVER RDMA"


def transports_of(agent):
    return [peer["transport"] for peer in agent.nodes()["peers"]]


@pytest.fixture(scope="module")
def _cell():
    with Cluster() as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(agents, "READY_S", 240.0)
        patch.setattr(forked, "_run", functools.partial(mutant_agent.run_forked, ["patient"]))
        patch.setattr(direct, "PROBE_S", 30.0)
        patch.setenv("UCX_MAX_RMA_RAILS", "4")  # the first agent stripes as 1.1.0 does
        seeds = (f"{HOST}:{cluster.launch(transport='auto', settings=SETTINGS).ready().peer_port}",)
        patch.delenv("UCX_MAX_RMA_RAILS")
        for kind in ("auto", "tcp"):
            cluster.launch(transport=kind, seeds=seeds, settings=SETTINGS).ready()
        cluster.connected(deadline_s=60)
        for agent in cluster.agents[:2]:  # NIXL starts in the background, which takes long under emulation
            eventually(lambda agent=agent: "nixl" in transports_of(agent), 240, why="NIXL is used")
        yield cluster


@pytest.fixture
def cell(_cell, request):
    """Two agents that choose their transport, and one that is forced onto TCP."""
    request.node.clusters = [_cell]
    return _cell.agents


def offered(reader, *holders):
    keys, cache = new_keys(8), reader.open(MIB)
    for holder in holders:
        assert all(holder.open(MIB).put(keys, blocks_of(keys, MIB.block_bytes), deadline_ms=PATIENCE_MS))
        agents.wait_for_holder(cache, keys, holder)
    return cache, keys


def pull(cache, keys):
    out = [bytearray(MIB.block_bytes) for _ in keys]
    assert cache.get_statuses(keys, out, PATIENCE_MS) == [Status.OK] * len(keys)
    assert out == blocks_of(keys, MIB.block_bytes)


def is_connected(reader, holder):
    """Return whether a whole pull uses RDMA. Pulls use TCP until the handshake ends."""
    before = sum(packets())
    pull(*offered(reader, holder))
    return sum(packets()) - before >= (8 << 20) // MTU


def test_doctor_registers_memory_with_every_device():
    # Debian builds pyverbs only for its own Python, which the engines' environment has.
    command = [Path(".venv-vllm/bin/python").absolute(), "-m", "p2pkv.cli", "doctor", "--json"]
    said = subprocess.run(command, capture_output=True, text=True).stdout
    assert "uses rxe0:1 (registers memory, MTU 4096), rxe1:1 (registers memory" in json.dumps(json.loads(said))


def register_in_slices(count):
    """Return the size of NIXL's metadata, and the lengths of the kernel's memory regions."""
    size, fd, said = DESCRIPTOR_BYTES_MAX + (count << 20), memfd.create("arena"), []
    os.ftruncate(fd, size)
    os.environ.update(environment.for_agent({"UCX_TLS": "rc_v"}, {}))
    worker.slices = functools.partial(slices, stride_bytes=1 << 20)
    options = SimpleNamespace(arena_fd=fd, arena_bytes=size, name="a", backend="ucx")
    _running = worker.start(options, lambda ready, _: said.append(ready))
    regions = json.loads(subprocess.check_output(["rdma", "-j", "resource", "show", "mr"]))
    return len(said[0].metadata), [region["mrlen"] for region in regions]


def test_each_slice_is_a_region_and_the_most_slices_fit_the_metadata():
    (one, _), (three, lengths) = (run(unconfined, register_in_slices, count) for count in (1, 3))
    assert lengths.count(DESCRIPTOR_BYTES_MAX + (1 << 20)) == 3 * len(DEVICES), lengths
    assert (one + (three - one) / 2 * SLICES_MAX) * RAILS_MAX / len(DEVICES) < 65_536


def test_agents_choose_rdma_and_stripe_a_pull_over_all_rails(cell):
    a, b, _ = cell
    assert sorted(transports_of(a)) == ["nixl", "tcp"]
    eventually(lambda: is_connected(b, a) and is_connected(a, b), 240, why="a handshake in time")
    with over_rdma(8 << 20) as sent:
        pull(*offered(b, a))
    assert min(sent) > sum(sent) / len(DEVICES) / 2, sent
    with over_rdma(8 << 20):
        pull(*offered(a, b))


def test_the_check_fails_for_an_agent_that_is_forced_off_rdma(cell):
    a, _, forced = cell
    with pytest.raises(AssertionError, match="NOT OVER RDMA"), over_rdma(8 << 20):
        pull(*offered(forced, a))


def test_engines_read_each_others_pages(cell, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "rxe0:1,rxe1:1")  # each device costs each worker 70 MB
    a, b, _ = cell
    with contextlib.closing(Engine(a.socket, ranks=2)) as holder, contextlib.closing(Engine(b.socket)) as reader:
        holder.compute(keys := new_keys(32), range(32))
        visible(b.open(LAYOUT), keys)
        with over_rdma(32 * LAYOUT.block_bytes):
            assert reader.load(keys, range(63, 31, -1), PATIENCE_MS / 1000)
    assert a.metric('p2pkv_hbm_served_pages_total{result="intact"}') == 32


def test_holder_killed_mid_pull_causes_no_corruption(cell):
    a, b, other = cell
    cache, keys = offered(b, a)
    out, before = [bytearray(MIB.block_bytes) for _ in keys], sum(packets())
    with ThreadPoolExecutor(1) as threads:
        getting = threads.submit(cache.get_into, keys, out, 10_000)
        eventually(lambda: sum(packets()) > before + 32, 30)
        a.kill()
    for came, block, right in zip(getting.result(), out, blocks_of(keys, MIB.block_bytes), strict=True):
        assert not came or block == right
    print(f"{sum(getting.result())} of 8 blocks arrived before the holder died")
    pull(*offered(b, other))
