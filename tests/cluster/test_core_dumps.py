"""Mappings of KV blocks are left out of core dumps."""

import os
import re
from pathlib import Path

from tests.cluster.agents import Cluster, make_layout


def test_neither_an_engine_nor_its_agent_dumps_blocks(cluster: Cluster) -> None:
    (agent,) = cluster.start()
    assert all((cache := agent.open(make_layout(1 << 20))).put([b"k" * 32], [bytes(1 << 20)])), cache
    for pid in (os.getpid(), agent.pid):
        areas = re.findall(
            r"memfd:p2pkv-(arena|staging).*?VmFlags:(.*?)\n", Path(f"/proc/{pid}/smaps").read_text(), re.S
        )
        assert {(name, "dd" in flags.split()) for name, flags in areas} == {("arena", True), ("staging", True)}
