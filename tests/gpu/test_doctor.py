"""``p2pkv doctor --gpu`` passes on a real GPU. Engines start meanwhile, so warnings about speed are no failures."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.cluster.self_test import self_test
from tests.gpu.setups import DOCTOR


@pytest.mark.parametrize("agent", [pytest.param(DOCTOR, id="agent")])
@pytest.mark.parametrize("prelude", ["", "sys.modules['vllm'] = None"], ids=["as-installed", "without-vllm"])
def test_doctor_passes(agent, prelude):
    address = SimpleNamespace(socket=agent.socket, http_port=agent.ready.http_port)
    report = self_test("--devices", "0", "--size", "128MiB", agent=address, fault=prelude)
    assert report["ok"], str(report)
    assert {"save", "load", "page to page"} <= {each["route"] for each in report["measured"]["transfers"]}, str(report)
