"""``p2pkv doctor --gpu`` on host memory, with real agents. ``tests/cuda/test_doctor.py`` covers its CUDA side."""

from __future__ import annotations

import importlib.util
import signal

import pytest

from p2pkv.cli.ops import doctor_gpu
from p2pkv.config import Config, Engine, Http
from p2pkv.selftest import run
from tests.cluster.agents import Cluster, eventually, make_layout
from tests.cluster.self_test import SelfTest, self_test, with_status

pytestmark = pytest.mark.cluster

HOST = ("--host-ranks", "2")
NIXL = importlib.util.find_spec("nixl_cu12") is not None
FLIP_A_BIT = """
import ctypes, threading
from p2pkv.connectors.gpu.device import HostDevice
from p2pkv.connectors.pages.worker import PageWorker
right = HostDevice.copy
def faulty(self, copy):
    right(self, copy)
    runs = copy.runs()
    if {condition}:
        ctypes.c_uint8.from_address(int(runs[-1, 0] + runs[-1, 2] - 1)).value ^= 1
HostDevice.copy = faulty
"""
IN_A_LOAD_THREAD = "threading.current_thread().name.startswith('p2pkv-load')"
FROM_THE_ARENA = "sys._getframe(1).f_globals['__name__'] == PageWorker.__module__"


def routes(report):
    return [(each["route"], each["page_bytes"] >> 10, each["transport"]) for each in report["measured"]["transfers"]]


def test_starts_temporary_agent_and_tests_every_route():
    report = self_test(*HOST)
    assert report["ok"], report
    agent, way = report["measured"]["agent"], "direct" if NIXL else "tcp"
    assert (agent["temporary"], agent["arena_bytes"]) == (True, 128 << 20)
    local = [(route, kib, "") for kib in (64, 8) for route in ("scatter", "save", "load")]
    assert routes(report) == [*local, ("page to page", 64, way), ("page to page", 8, way)]


@pytest.mark.parametrize("transport", ["tcp", pytest.param("nixl", marks=pytest.mark.nixl)])
@pytest.mark.long
def test_peer_test_keeps_existing_blocks_and_removes_its_own(transport):
    with Cluster() as cluster:
        holder, reader = cluster.start(2, transport=transport, capacity="128MiB")
        cluster.connected()
        serving = reader.open(make_layout(4096))
        assert serving.put([b"an engine's block"], [bytes(4096)]) == [True]
        with SelfTest(*HOST, "--hold", "600", agent=holder) as holding:
            holding.wait_for(f"--peer {holder.node}")
            for name in (holder.node, holder.address):  # one hold serves any number of readers
                report = self_test(*HOST, "--peer", name, "--size", "1GiB", agent=reader)
                way = "direct" if transport == "nixl" else "tcp"
                assert report["ok"] and routes(report)[-2:] == [("peer", 64, way), ("peer", 8, way)], report
            assert ("peer" in with_status(report, "warn")) == (transport == "tcp")
            assert max(2 * each["bytes"] for each in report["measured"]["transfers"]) <= (128 << 20) // 8
            assert len(holding.processes()) == 2
        assert holding.process.returncode == 130
        assert [agent.metric("p2pkv_blocks") for agent in (holder, reader)] == [0, 1]
        eventually(lambda: not holder.nodes()["self"]["hbm_blocks"])


@pytest.mark.parametrize(
    ("condition", "step"),
    [(f"not {IN_A_LOAD_THREAD}", "save"), ("True", "scatter"), (f"{IN_A_LOAD_THREAD} and {FROM_THE_ARENA}", "load")],
    ids=["save", "scatter", "load"],
)
def test_one_wrong_bit_fails_the_test_and_its_blocks_are_deleted(condition, step):
    with Cluster() as cluster:
        (agent,) = cluster.start(capacity="128MiB")
        fault = FLIP_A_BIT.format(condition=condition)
        failures = with_status(self_test(*HOST, agent=agent, fault=fault), "fail")
        assert list(failures) == [step] and "wrong bytes" in failures[step]
        assert agent.metric("p2pkv_blocks") == 0


@pytest.mark.long
def test_sigterm_stops_the_ranks_and_the_temporary_agent():
    with SelfTest(*HOST) as test:
        test.wait_for("allocating pages")
        test.process.send_signal(signal.SIGTERM)
        assert test.process.wait(60) == 130


@pytest.mark.parametrize(
    ("arguments", "options", "step", "text"),
    [
        ((), {"fault": "sys.modules['torch'] = None"}, "environment", "cannot import PyTorch"),
        (HOST, {"fault": "sys.exit('no such library')"}, "environment", "exited with code 1"),
        (HOST, {"P2PKV_VLLM_PYTHON": "/nonexistent/python"}, "environment", "cannot run /nonexistent/python"),
        ((*HOST, "--set", "store.capacity=32MiB"), {}, "agent", "too small for 2 ranks"),
        ((*HOST, "--hold", "5"), {}, "agent", "no agent listens"),
    ],
)
@pytest.mark.long
def test_missing_prerequisite_is_reported(arguments, options, step, text):
    assert text in with_status(self_test(*arguments, **options), "fail")[step]


def test_peer_that_is_unknown_or_holds_nothing_fails_before_any_device_is_used(monkeypatch):
    monkeypatch.setattr(run, "VISIBLE_S", 0.0)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    with Cluster() as cluster:
        other, ours = cluster.start(2, capacity="128MiB")
        cluster.connected()
        config = Config(engine=Engine(socket=ours.socket), http=Http(port=ours.http_port))  # as --set gives them
        for peer, text in (("0" * 16, "is not a live peer"), (other.node, "holds no test blocks")):
            _, results = doctor_gpu.examine_gpus(
                config, agent="", devices="", host_ranks=1, size="4MiB", hold_s=0, peer=peer
            )
            assert results.failed.step == "peer" and text in results.failed.problem and not results.devices
