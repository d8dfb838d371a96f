"""CPU use of an idle engine with p2pkv's tier and of an idle agent with NIXL."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from p2pkv_benchmarks.harness.procfs import descendants, process_seconds
from p2pkv_benchmarks.replicas.completions import complete
from tests.e2e.pair import Pair, say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]

SETTLE_S = 4.0
"""Delay before measuring: vLLM's worker spins for a second after a request, and agents flush pending updates."""
IDLE_S = 30.0
LIMIT_PERCENT = 2.0


def used_by(pid: int) -> dict[str, float]:
    """Return the CPU seconds used by a process and each of its descendants, keyed by name and pid."""
    pids = [pid, *descendants(pid)]
    return {f"{Path(f'/proc/{each}/comm').read_text().strip()} {each}": process_seconds(each) for each in pids}


def test_an_idle_engine_and_an_idle_agent_use_less_than_two_percent_of_a_core(pair: Pair) -> None:
    prompt = pair.prompt()
    pair.compute_on_a(prompt)
    pair.pull_on_b(prompt)  # establishes all connections and endpoints
    complete(pair.a.url, pair.prompt(512))
    trees = {
        "engine A": pair.a.child.pid,
        "engine B": pair.b.child.pid,
        "agent A": pair.agent_a.child.pid,
        "agent B": pair.agent_b.child.pid,
    }
    time.sleep(SETTLE_S)  # idleness has no event to wait for
    started = time.monotonic()
    before = {name: used_by(pid) for name, pid in trees.items()}
    time.sleep(IDLE_S)
    after = {name: used_by(pid) for name, pid in trees.items()}
    passed = time.monotonic() - started
    percent = {}
    for name in trees:
        grown = {each: 100 * (used - before[name].get(each, 0.0)) / passed for each, used in after[name].items()}
        percent[name] = sum(grown.values())
        parts = ", ".join(f"{each}: {share:.2f}" for each, share in grown.items())
        say(f"idle {name}: {percent[name]:.2f} % of a core ({parts})")
    if pair.transport == "nixl":
        assert len(after["agent A"]) >= 2, "the agent's NIXL process is not among its children"
    assert {name: used for name, used in percent.items() if used >= LIMIT_PERCENT} == {}
