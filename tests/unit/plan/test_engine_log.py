"""``p2pkv plan`` trusts an engine's log only as far as it fits the model and the options."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from tests.unit.plan.models import LOG, MODELS, answer, write_config

Capture = pytest.CaptureFixture[str]
FLEET = "--tp 4 --nodes 8 --memory 2TiB --sessions 100 --tokens 32,768 --engine-log vllm.log"
CONFIG_LINE = (
    "Initializing a V1 LLM engine (v0.36.0) with config: model='meta/Llama', tensor_parallel_size=4, "
    "pipeline_parallel_size=1, data_parallel_size=1, decode_context_parallel_size=1, kv_cache_dtype=auto, seed=0\n"
)
OLD_COUNT = "GPU KV cache size: 290,864 tokens\n"
OLD_CONCURRENCY = "Maximum concurrency for 32,768 tokens per request: 33.04x\n"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_config(Path("llama"), MODELS["Llama 3.3 70B"]["config"])
    write_config(Path("qwen"), MODELS["Qwen3.5-397B-A17B"]["config"])
    Path("vllm.log").write_text(LOG)


@pytest.mark.parametrize("options", ["--kv-cache-dtype fp8", "--tp 2", "--tp 8", "--bytes-per-token 1MiB"])
def test_figures_that_contradict_the_options_are_refused(capsys: Capture, options: str) -> None:
    assert "it implies" in answer(capsys, f"llama {FLEET} {options}", code=2)["message"]


@pytest.mark.parametrize(
    ("setting", "other", "option"),
    [
        ("tensor_parallel_size=4", "tensor_parallel_size=8", "--tp 8"),
        ("pipeline_parallel_size=1", "pipeline_parallel_size=2", "--pp 2"),
        ("context_parallel_size=1", "context_parallel_size=2", "--dcp 2"),
        ("dtype=auto", "dtype=fp8", "--kv-cache-dtype fp8"),
    ],
)
def test_an_engine_with_other_options_is_refused(capsys: Capture, setting: str, other: str, option: str) -> None:
    Path("vllm.log").write_text(CONFIG_LINE + LOG)
    answer(capsys, f"llama {FLEET}")
    Path("vllm.log").write_text(CONFIG_LINE.replace(setting, other) + LOG)
    assert answer(capsys, f"llama {FLEET}", code=2)["message"].endswith(f"had {option}")


def test_the_api_servers_arguments_are_checked_too(capsys: Capture) -> None:
    drafter = {"kv_cache_dtype": "fp8", "draft_load_config": {"load_format": "auto"}}
    arguments = {"speculative_config": drafter, "tensor_parallel_size": 4}
    line = f"non-default args: {arguments}\n"
    Path("vllm.log").write_text(line + LOG)
    answer(capsys, f"llama {FLEET}")
    assert answer(capsys, f"llama {FLEET} --tp 8", code=2)["message"].endswith("had --tp 4")


def test_resolved_options_count_before_the_given_ones(capsys: Capture) -> None:
    given = "non-default args: {'kv_cache_dtype': 'nvfp4_swa_fp8'}\n"
    Path("vllm.log").write_text(given + CONFIG_LINE.replace("dtype=auto", "dtype=nvfp4") + LOG)
    assert answer(capsys, f"llama {FLEET} --kv-cache-dtype nvfp4")["sizes_from"] == "the engine's log"


def test_a_log_can_confirm_the_default_of_tp(capsys: Capture) -> None:
    config_line = CONFIG_LINE.replace("tensor_parallel_size=4", "tensor_parallel_size=1")
    Path("vllm.log").write_text(config_line + "Available KV cache memory: 50.0 GiB\n")
    plan = answer(capsys, f"llama {FLEET.removeprefix('--tp 4')}")
    assert not any("--tp" in note for note in plan["notes"])


def test_a_hybrid_model_may_take_more_than_planned_but_not_less(capsys: Capture) -> None:
    plan = answer(capsys, f"qwen {FLEET}")
    assert "The log implies" in " ".join(plan["notes"])
    assert plan["little_gain"][0].startswith("Unless the log's size of a token applies")
    Path("vllm.log").write_text(LOG.replace("50.0 GiB", "5.0 GiB"))
    assert "it implies" in answer(capsys, f"qwen {FLEET}", code=2)["message"]


def test_a_hybrid_models_capacity_comes_from_the_concurrency(capsys: Capture) -> None:
    Path("vllm.log").write_text(OLD_COUNT + OLD_CONCURRENCY)
    assert answer(capsys, f"qwen {FLEET}")["sessions_without_p2pkv"] == 33 * 16
    Path("vllm.log").write_text(OLD_COUNT)
    assert "hybrid" in answer(capsys, f"qwen {FLEET}", code=2)["message"]


@pytest.mark.parametrize(
    "sign", [{"sliding_window": 1024}, {"layer_types": ["conv"]}, {"mamba_d_state": 16}, {"attention_chunk_size": 8192}]
)
def test_an_unknown_hybrid_is_sized_only_at_the_logs_length(capsys: Capture, sign: dict[str, Any]) -> None:
    write_config(Path("novel"), {"model_type": "novel"} | sign)
    assert "--max-model-len 32768" in answer(capsys, f"novel {FLEET}", code=2)["hint"]
    assert "--bytes-per-checkpoint" in answer(capsys, f"novel {FLEET} --bytes-per-token 320KiB", code=2)["hint"]
    assert answer(capsys, f"novel {FLEET} --tokens 131,072")["sessions_without_p2pkv"] == 5 * 16


def test_the_verdict_on_an_unknown_model_has_its_condition(capsys: Capture) -> None:
    write_config(Path("novel"), {"model_type": "novel", "sliding_window": 4096, "use_sliding_window": False})
    (verdict,) = answer(capsys, f"novel {FLEET}")["little_gain"]
    assert verdict.startswith("Unless the model is hybrid")


def test_a_logged_checkpoint_is_not_counted_twice(capsys: Capture) -> None:
    write_config(Path("novel"), {"model_type": "novel", "sliding_window": 1024})
    fleet = f"novel {FLEET} --tokens 131,072"
    assert any("share of the checkpoint" in note for note in answer(capsys, fleet)["notes"])
    assert "twice" in answer(capsys, f"{fleet} --bytes-per-checkpoint 4GiB", code=2)["message"]


def test_the_advised_figure_sizes_an_unknown_latent_model(capsys: Capture) -> None:
    write_config(Path("known"), MODELS["DeepSeek-V3.2"]["config"])
    write_config(Path("novel"), MODELS["DeepSeek-V3.2"]["config"] | {"model_type": "novel"})
    Path("vllm.log").write_text("Available KV cache memory: 37.0 GiB\nGPU KV cache size: 507,200 tokens\n")
    notes = " ".join(answer(capsys, f"novel {FLEET}")["notes"])
    assert "4 times too large" in notes
    (option,) = re.findall(r"--bytes-per-token \d+", notes)
    assert answer(capsys, f"novel {FLEET} {option}")["arena_bytes"] == answer(capsys, f"known {FLEET}")["arena_bytes"]


def test_the_advised_figure_counts_an_unknown_models_heads_once(capsys: Capture) -> None:
    write_config(Path("known"), MODELS["Qwen3-235B-A22B"]["config"])
    write_config(Path("novel"), MODELS["Qwen3-235B-A22B"]["config"] | {"model_type": "novel"})
    Path("vllm.log").write_text("Available KV cache memory: 47.0 GiB\nGPU KV cache size: 1,048,576 tokens\n")
    fleet = f"{FLEET} --tp 8"
    notes = " ".join(answer(capsys, f"novel {fleet}")["notes"])
    assert "2 times too large" in notes
    (option,) = re.findall(r"--bytes-per-token \d+", notes)
    assert option == f"--bytes-per-token {376 << 10}"  # on all ranks
    assert answer(capsys, f"novel {fleet} {option}")["arena_bytes"] == answer(capsys, f"known {fleet}")["arena_bytes"]
