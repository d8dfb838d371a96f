"""Engines are derived from the names, ranks and processes of connections."""

import pytest

from p2pkv.agent.engine.census import EngineClient, engine_names


@pytest.mark.parametrize(
    ("processes", "engines"),
    [
        (["vllm a", "vllm a rank 0", "vllm a rank 1", "vllm b rank 0"], ["vllm a", "vllm b"]),
        (["vllm a", "vllm a (not sharing: copy)"], ["vllm a"]),
        (["sglang pp 0 cp 0 tp 0", "sglang pp 0 cp 0 tp 1"] * 2, ["sglang"] * 2),
        (["pid 1", "pid 2", "p2pkv doctor"], ["pid 1", "pid 2"]),
    ],
)
def test_roles_of_one_engine_count_once(processes, engines):
    assert engine_names(EngineClient(name, 0, pid) for pid, name in enumerate(processes)) == engines


def test_unnamed_ranks_count_once():
    assert engine_names(EngineClient(f"pid {rank}", rank, rank) for rank in range(4)) == ["pid 0"]
