"""``p2pkv plan`` as a user runs it."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from tests.unit.plan.models import LOG, MODELS, answer, run, write_config

Capture = pytest.CaptureFixture[str]
GIB = 1 << 30
FLEET = "--tp 4 --nodes 8 --memory 2TiB --sessions 400 --tokens 50k"
LLAMA = f"llama {FLEET} --engine-log vllm.log"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    write_config(Path("llama"), MODELS["Llama 3.3 70B"]["config"])
    write_config(Path("qwen"), {"model_type": "qwen3_5_moe", "text_config": MODELS["Qwen3.5-397B-A17B"]["config"]})
    write_config(Path("deepseek"), MODELS["DeepSeek-V3.2"]["config"])
    write_config(Path("novel"), {"model_type": "novel"})
    write_config(Path("list"), [])
    Path("vllm.log").write_text(LOG)


def test_the_arena_holds_what_the_gpus_cannot(capsys: Capture) -> None:
    plan = answer(capsys, f"{LLAMA} --prefill-rate 25k")
    assert plan["arena_bytes"] == 594 * GIB  # 400 x 15.26 GiB x 1.25 / 8 nodes, less 0.9 x 400 GiB
    assert (plan["sessions_without_p2pkv"], plan["sessions_with_p2pkv"]) == (16 * 13, 400)
    assert (plan["break_even_bytes_per_s"], plan["node_break_even_bytes_per_s"]) == (8.192e9, 16.384e9)
    assert (plan["disk_wanted_bytes"], plan["little_gain"], plan["notes"]) == (0, [], [])


@pytest.mark.parametrize("figure", ["50GiB", "655,360", "'655,360 tokens'"])
def test_one_figure_replaces_the_log(capsys: Capture, figure: str) -> None:
    assert answer(capsys, f"llama/config.json {FLEET} --gpu-cache {figure}") == answer(capsys, LLAMA)


def test_the_gpus_cache_is_not_guessed(capsys: Capture) -> None:
    plan = answer(capsys, f"llama {FLEET}")
    assert plan["sessions_without_p2pkv"] is None
    assert plan["arena_bytes"] == answer(capsys, f"{LLAMA} --engine sglang")["arena_bytes"] == 954 * GIB


def test_a_recurrent_model_has_checkpoints(capsys: Capture) -> None:
    assert run(f"qwen {FLEET} --tp 8") == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "per token 120 KiB per checkpoint 183 MiB" in text


def test_latent_kv_is_on_every_rank_but_once_in_an_arena(capsys: Capture) -> None:
    fleet = f"deepseek {FLEET} --gpu-cache 37GiB"
    tensor, data, context = (
        answer(capsys, f"{fleet} {each}") for each in ("--tp 8", "--tp 1 --dp 8", "--tp 8 --dcp 8")
    )
    assert tensor["bytes_per_token"] == data["bytes_per_token"] == context["bytes_per_token"]
    assert [plan["sessions_without_p2pkv"] for plan in (tensor, data, context)] == [80, 640, 648]
    assert answer(capsys, f"{fleet} --tp 16")["bytes_per_token"] == 2 * tensor["bytes_per_token"]


def test_context_parallel_ranks_share_a_head(capsys: Capture) -> None:
    write_config(Path("four-heads"), MODELS["Qwen3-235B-A22B"]["config"])
    block_bytes = 24_641_536  # recorded like the layouts in models.yaml, for 64 tokens and for 128
    assert answer(capsys, f"four-heads {FLEET} --tp 8")["bytes_per_token"] == block_bytes / 64
    assert answer(capsys, f"four-heads {FLEET} --tp 8 --dcp 2")["bytes_per_token"] == block_bytes / 128


def test_disks_hold_what_memory_cannot(capsys: Capture) -> None:
    small = f"{LLAMA} --memory 256GiB --reserve 56GiB"
    plan = answer(capsys, small)
    assert 198 * GIB < plan["host_memory_bytes"] <= 200 * GIB
    assert plan["sessions_with_p2pkv"] < 400
    assert plan["disk_wanted_bytes"] == 954 * GIB
    assert answer(capsys, f"{small} --disk /a,/b")["sessions_with_p2pkv"] == 400
    assert answer(capsys, f"{small} --disk /a,/b --disk-size 100GiB")["disk_bytes"] == 180 * GIB


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--sessions 100", "already hold"),
        ("--memory 64GiB", "too little memory"),
        ("--link 25G --prefill-rate 25k", "Recomputing is faster"),
    ],
)
def test_it_says_when_p2pkv_gains_little(capsys: Capture, options: str, reason: str) -> None:
    (found,) = answer(capsys, f"{LLAMA} {options}")["little_gain"]
    assert reason in found


def test_an_unknown_architecture_needs_a_figure(capsys: Capture) -> None:
    error = answer(capsys, f"novel {FLEET}", code=2)
    assert "unknown" in error["message"] and "--engine-log" in error["hint"]
    logged = answer(capsys, f"novel {FLEET} --engine-log vllm.log")
    assert logged["bytes_per_token"] == 320 << 10
    assert "unknown" in logged["notes"][0]
    given = answer(capsys, f"novel {FLEET} --bytes-per-token 1KiB --bytes-per-checkpoint 1MiB")
    assert given["bytes_per_session"] == 50_000 * 1024 + (1 << 20)


def test_a_hub_name_uses_the_hubs_client(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "pip install huggingface_hub" in answer(capsys, f"meta/Llama {FLEET}", code=2)["hint"]
    files = {("meta/Llama", "config.json"): "llama/config.json"}
    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(hf_hub_download=lambda *key: files[key]))
    assert answer(capsys, f"meta/Llama {FLEET}")["bytes_per_token"] == 320 << 10
    assert "HF_TOKEN" in answer(capsys, f"meta/Gated {FLEET}", code=2)["hint"]


def test_values_replace_only_an_earlier_plan(capsys: Capture) -> None:
    answer(capsys, f"{LLAMA} --sessions 1 --values plan.yaml")
    answer(capsys, f"{LLAMA} --values plan.yaml")
    assert yaml.safe_load(Path("plan.yaml").read_text())["config"]["store"]["capacity"] == "594GiB"
    assert run(f"{LLAMA} --values -") == 0
    assert capsys.readouterr().out == Path("plan.yaml").read_text()
    answer(capsys, f"{LLAMA} --values vllm.log", code=2)
    assert Path("vllm.log").read_text() == LOG


@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        ("./missing", "", "cannot access"),
        ("vllm.log", "", "not JSON"),
        ("list", "", "not a JSON object"),
        ("llama", "--memory 512", "needs a unit"),
        ("llama", "--memory 8GiB", "no memory is left"),
        ("llama", "--reserve 100%", "no memory is left"),
        ("llama", "--tp 3", "whole replicas"),
        ("llama", "--tp 3 --gpus-per-node 6", "heads"),
        ("llama", "--dcp 8", "multiple"),
        ("llama", "--kv-cache-dtype int3", "int3"),
        ("llama", "--engine-log llama/config.json", "no size"),
        ("llama", "--disk nvme0", "absolute"),
        ("llama", "--disk /a --disk /a/", "twice"),
        ("llama", "--disk-size 1TB", "needs --disk"),
        ("llama", "--disk /a --disk-size 1MB", "too small"),
        ("llama", "--values missing/plan.yaml", "does not exist"),
    ],
)
def test_bad_input_is_explained(capsys: Capture, model: str, options: str, message: str) -> None:
    assert message in answer(capsys, f"{model} {FLEET} {options}", code=2)["message"]
