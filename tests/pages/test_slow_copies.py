"""The agent reports a worker that has registered only a part of the arena."""

import contextlib
import json
from types import SimpleNamespace

from p2pkv.connectors.gpu.device import HostDevice
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.wire.pages import PagePart, WorkerPages
from tests.cluster.agents import eventually


def test_status_shows_the_cause_until_registration_continues(cluster):
    (agent,) = cluster.start()
    device, parts = HostDevice(), [[PagePart(0, 4096, 4096, 4096)]]
    registration = SimpleNamespace(problem="the GPU is full", release=lambda: None)
    device.pin = lambda *_, owner: registration

    def status():
        return json.loads(agent.http("/v1/status")[1])

    def findings():
        return [each for each in status()["findings"] if "arena-unregistered" in each.values()]

    own = WorkerPages("worker", 0, 1, "DRAM", 0, parts)
    with contextlib.closing(PageWorker(agent.socket, "vllm a rank 0", device, own, saved=parts, allocations=())):
        assert "vllm a rank 0: the GPU is full" in eventually(findings)[0]["text"]
        assert status()["engine_names"] == ["vllm a"]
        registration.problem = ""
        eventually(lambda: not findings())
