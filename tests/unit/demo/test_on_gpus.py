"""Tests for the demo on a GPU host: replicas can share one GPU, and they fetch even if recomputing is faster."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.demo.report import PromptRun
from p2pkv_benchmarks.demo.run import make_report
from p2pkv_benchmarks.replicas import cluster
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.model import kv_cache_bytes


@pytest.mark.parametrize("connector", Connector)
def test_replicas_fit_on_one_gpu_and_fetch_regardless_of_cost(
    connector: Connector, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "gpus", lambda: 1)
    (tmp_path / "config.json").write_text("{}")
    with Cluster(Path("echo"), tmp_path, connector=connector) as running:
        replica = running.start_replica(SimpleNamespace(socket="agent.sock"), name="replica")
        replica.child.wait(10)
        command = replica.child.tail()
    words = command.split()
    assert "--kv-cache-memory-bytes" in words
    assert 9 * float(words[words.index("--gpu-memory-utilization") + 1]) < 1  # eight replicas, and one that joins
    assert '"cost_aware": false' in command and "CpuTiering" not in command
    assert ("P2PKVConnector" in command) == (connector is Connector.PAGES)


def test_kv_cache_fits_a_real_models_context(tmp_path: Path) -> None:
    llama_8b = {"num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8, "hidden_size": 4096}
    (tmp_path / "config.json").write_text(json.dumps({"text_config": llama_8b}))
    assert kv_cache_bytes(tmp_path) == 2 * cluster.MODEL_TOKENS_MAX * (256 << 10)


def test_slow_pull_fails_only_if_ttft_is_checked() -> None:
    common = {"prompt": 0, "replica": "B", "from_local_tokens": 0, "bytes_moved": 0, "pull_s": 0.0, "tokens": [1]}
    runs = [
        PromptRun(how="recomputed", ttft_s=0.02, cached_tokens=0, from_peer_tokens=0, **common),
        PromptRun(how="pulled", ttft_s=0.05, cached_tokens=4096, from_peer_tokens=4096, **common),
    ]
    assert make_report(runs, 4096, asked="auto", used="tcp", block_tokens=16, judge_ttft=False).ok
    assert not make_report(runs, 4096, asked="auto", used="tcp", block_tokens=16).ok
