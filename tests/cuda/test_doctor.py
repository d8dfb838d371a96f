"""``p2pkv doctor --gpu`` on the CUDA stand-in: it passes on correct code, and reports the faults it exists for."""

from __future__ import annotations

import pytest

from tests.cluster.agents import Cluster
from tests.cluster.self_test import self_test, with_status

ARENA_BYTES = 128 << 20
FAULTS = """
import threading, time, torch
from p2pkv.connectors.gpu.cuda import Cuda
from tests.cuda import standin

def pin(self, address, length, owner, right=Cuda.pin):
    Cuda.pin = right
    def on_a_new_thread():  # on GPU 0, and with one call that holds the driver's lock for 0.8 s
        time.sleep(0.2)
        standin.configure(time_scale=300)
        torch.cuda.cudart().cudaHostRegister(address + length // 2, length // 2, 0)
        standin.configure()
    (thread := threading.Thread(target=on_a_new_thread)).start()
    registration = right(self, address, length // 2, owner=owner)
    registration.wait = lambda timeout_s: thread.join() or False
    return registration
Cuda.pin = pin
"""


def test_two_gpus_pass_on_every_route():
    report = self_test("--devices", "2,5")
    assert report["ok"], report
    assert {"environment", "nixl", "registration", "gpu driver", "contexts"} <= with_status(report, "ok").keys(), report
    measured = report["measured"]
    assert [each["registered_bytes"] for each in measured["registrations"]] == [ARENA_BYTES] * 2
    assert [each["route"] for each in measured["transfers"]] == ["scatter", "save", "load"] * 2 + ["page to page"] * 2


def test_a_foreign_context_a_stall_and_a_partly_registered_arena_are_reported():
    with Cluster() as cluster:
        (agent,) = cluster.start(capacity=str(ARENA_BYTES))
        report = self_test("--devices", "3", "--hold", "1", agent=agent, fault=FAULTS)
    assert with_status(report, "fail") == {"contexts": "the process of GPU 3 has a CUDA context on GPU 0"}
    assert {"registration", "stall"} <= with_status(report, "warn").keys(), report


@pytest.mark.parametrize(
    ("devices", "fault", "text"),
    [
        ("8", "", "there is no GPU 8"),
        ("1", "import torch; torch.cuda.mem_get_info = lambda _: (1 << 30, 1 << 37)", "too little free GPU memory"),
    ],
    ids=["absent", "full"],
)
def test_a_gpu_that_cannot_be_used_is_named(devices, fault, text):
    (failure,) = with_status(self_test("--devices", devices, fault=fault), "fail").values()
    assert text in failure
