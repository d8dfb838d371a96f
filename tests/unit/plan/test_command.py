"""``p2pkv plan`` as a user runs it."""

from __future__ import annotations

import errno
import json
import os
import re
from pathlib import Path

import pytest
import yaml

from tests.unit.plan.models import LOG, MODELS, answer, run, write_config

Capture = pytest.CaptureFixture[str]
GIB = 1 << 30
FLEET = "--tp 4 --nodes 8 --memory 2TiB --sessions 400 --tokens 50k"
LLAMA = f"llama {FLEET} --engine-log vllm.log"
QUANTIZATION = {"quantization": {"quant_algo": "FP8", "kv_cache_quant_algo": "FP8"}}


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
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
    assert "per token 30 KiB per checkpoint 183 MiB" in text


def test_latent_kv_is_on_every_rank_but_once_in_an_arena(capsys: Capture) -> None:
    fleet = f"deepseek {FLEET} --gpu-cache 37GiB"
    tensor, data, context = (
        answer(capsys, f"{fleet} {each}") for each in ("--tp 8", "--tp 1 --dp 8", "--tp 8 --dcp 8")
    )
    assert tensor["bytes_per_token"] == data["bytes_per_token"] == context["bytes_per_token"]
    assert [plan["sessions_without_p2pkv"] for plan in (tensor, data, context)] == [80, 640, 648]
    two_hosts = answer(capsys, f"{fleet} --tp 16")
    assert two_hosts["bytes_per_token"] == tensor["bytes_per_token"]
    assert two_hosts["break_even_bytes_per_s"] == tensor["break_even_bytes_per_s"]  # each host fetches all of it
    assert answer(capsys, f"{fleet} --tp 16 --engine sglang")["bytes_per_token"] == 2 * tensor["bytes_per_token"]


def test_a_replicated_head_is_on_several_ranks_but_once_in_an_arena(capsys: Capture) -> None:
    write_config(Path("four-heads"), MODELS["Qwen3-235B-A22B"]["config"])
    fleet = f"four-heads {FLEET} --gpu-cache 36GiB"
    plans = [answer(capsys, f"{fleet} {each}") for each in ("--tp 4", "--tp 8", "--tp 8 --dcp 2", "--tp 16")]
    assert [plan["bytes_per_token"] for plan in plans] == [188 << 10] * 4
    assert [plan["sessions_without_p2pkv"] for plan in plans] == [256, 128, 256, 64]
    for keeps_copies in ("--tp 8 --dp 2", "--tp 16 --dcp 2 --engine sglang"):
        assert answer(capsys, f"{fleet} {keeps_copies}")["bytes_per_token"] == 376 << 10


def test_the_plan_says_what_other_connectors_need_for_replicated_heads(capsys: Capture) -> None:
    write_config(Path("four-heads"), MODELS["Qwen3-235B-A22B"]["config"])
    assert "multiply --sessions by 2." in str(answer(capsys, f"four-heads {FLEET} --tp 8")["notes"])
    for without_copies in (f"four-heads {FLEET}", f"deepseek {FLEET} --tp 8"):
        assert "multiply --sessions" not in str(answer(capsys, without_copies)["notes"])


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
        ("--sessions 208", "already hold every session"),
        ("--sessions 210", "already hold most sessions"),
        ("--memory 64GiB", "too little memory"),
        ("--link 25G --prefill-rate 25k", "Recomputing is faster"),
    ],
)
def test_it_says_when_p2pkv_gains_little(capsys: Capture, options: str, reason: str) -> None:
    (found,) = answer(capsys, f"{LLAMA} {options}")["little_gain"]
    assert reason in found


@pytest.mark.parametrize("options", ["", "--pp 2", "--dp 2"])
def test_the_default_of_tp_is_named(capsys: Capture, options: str) -> None:
    fleet = f"deepseek --nodes 4 --memory 2TB --sessions 100 --tokens 32k --gpu-cache 50GiB {options}"
    assumed = answer(capsys, fleet)
    assert assumed["little_gain"][0].startswith("Unless tensor-parallel ranks")
    assert "pass --tp" in assumed["notes"][0]
    assert answer(capsys, f"{fleet} --tp 1")["little_gain"][0].startswith("The GPUs already")


def test_few_sessions_get_a_small_arena(capsys: Capture) -> None:
    plan = answer(capsys, f"{LLAMA} --sessions 80")
    assert plan["arena_bytes"] == 191 * GIB  # 80 x 15.26 GiB x 1.25 / 8 nodes; the GPUs have 400 GiB


def test_disks_that_are_too_small_to_help_are_named(capsys: Capture) -> None:
    notes = " ".join(answer(capsys, f"{LLAMA} --sessions 4000 --disk /a --disk-size 960GB")["notes"])
    assert "Not all sessions fit" in notes and "they add little" in notes


def test_an_unreadable_folder_is_not_taken_for_a_hub_name(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    real_stat = os.stat

    def stat(path, **options):
        if str(path) == "llama":
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    assert run(f"{LLAMA} --json") != 0
    assert os.strerror(errno.EIO) in capsys.readouterr().err


def test_an_unknown_architecture_needs_a_figure(capsys: Capture) -> None:
    error = answer(capsys, f"novel {FLEET}", code=2)
    assert "unknown" in error["message"] and "--engine-log" in error["hint"]
    logged = answer(capsys, f"novel {FLEET} --engine-log vllm.log")
    assert logged["bytes_per_token"] == 320 << 10
    assert "unknown" in logged["notes"][0]
    given = answer(capsys, f"novel {FLEET} --bytes-per-token 1KiB --bytes-per-checkpoint 1MiB")
    assert given["bytes_per_session"] == 50_000 * 1024 + (1 << 20)


def test_a_drafter_adds_its_layers(capsys: Capture) -> None:
    write_config(Path("eagle"), MODELS["Llama 3.1 8B, EAGLE-3"]["drafter"])
    assert answer(capsys, f"llama {FLEET} --drafter eagle")["bytes_per_token"] == 324 << 10
    assert "drafter's architecture" in answer(capsys, f"llama {FLEET} --drafter novel", code=2)["message"]


def test_a_session_must_fit_an_engine(capsys: Capture) -> None:
    assert "cannot run it" in answer(capsys, f"llama {FLEET} --gpu-cache 49,000")["notes"][0]
    assert "cannot run it" not in answer(capsys, f"llama {FLEET} --gpu-cache 50,000")["notes"][0]


@pytest.mark.parametrize("model", ["llama", "llama/config.json"])
def test_a_separate_file_may_quantize_the_cache(capsys: Capture, model: str) -> None:
    Path("llama/hf_quant_config.json").write_text(json.dumps(QUANTIZATION))
    assert "--kv-cache-dtype" in answer(capsys, f"{model} {FLEET}", code=2)["hint"]
    assert answer(capsys, f"{model} {FLEET} --kv-cache-dtype fp8")["bytes_per_token"] == 160 << 10


def test_an_unknown_data_type_needs_a_figure(capsys: Capture) -> None:
    message = answer(capsys, f"llama {FLEET} --kv-cache-dtype nvfp4", code=2)["message"]
    assert "nvfp4" in message and "architecture" not in message
    assert answer(capsys, f"{LLAMA} --kv-cache-dtype nvfp4")["sizes_from"] == "the engine's log"


def test_given_sizes_keep_the_models_copies_and_checkpoints(capsys: Capture) -> None:
    for model, head_copies in (("deepseek", 1), ("qwen", 4), ("llama", 1)):
        fleet = f"{model} {FLEET} --tp 8 --gpu-cache 40GiB"
        derived = answer(capsys, fleet)
        given = answer(capsys, f"{fleet} --bytes-per-token {derived['bytes_per_token'] * head_copies}")
        assert given == derived | {"sizes_from": "--bytes-per-token"}


def test_an_unknown_latent_model_has_a_copy_on_each_rank(capsys: Capture) -> None:
    write_config(
        Path("novel"),
        MODELS["DeepSeek-V3.2"]["config"] | {"model_type": "novel", "layer_types": ["deepseek_sparse_attention"]},
    )
    plan = answer(capsys, f"novel {FLEET} --tp 8 --gpu-cache 37GiB --bytes-per-token 78324")
    assert plan["sessions_without_p2pkv"] == 80


def test_sglangs_dp_is_not_guessed(capsys: Capture) -> None:
    fleet = f"deepseek {FLEET} --engine sglang"
    assert "--tp 1 with DP attention" in answer(capsys, f"{fleet} --tp 8 --dp 8", code=2)["hint"]
    assert answer(capsys, f"{fleet} --tp 1 --dp 8")["engines"] == 64
    assert any("DP attention" in note for note in answer(capsys, f"{fleet} --tp 8")["notes"])


@pytest.mark.parametrize("disks", ["", "--disk /a --disk-size 100GiB", "--disk /a,/b,/c --disk-size 100GiB"])
def test_the_advised_disks_hold_every_session(capsys: Capture, disks: str) -> None:
    small = f"{LLAMA} --memory 256GiB"
    notes = " ".join(answer(capsys, f"{small} {disks}")["notes"])
    (size,) = re.findall(r"disks? of (\w+)", notes)
    plan = answer(capsys, f"{small} {disks or '--disk /a'} --disk-size {size}")
    assert plan["sessions_with_p2pkv"] >= 400


@pytest.mark.parametrize(
    ("options", "is_slow"),
    [("--link 10G", True), ("--link 40G", True), ("--link 40G --prefill-rate 10k", True), ("--link 100G", False)],
)
def test_a_nodes_engines_share_its_link(capsys: Capture, options: str, is_slow: bool) -> None:
    notes = " ".join(answer(capsys, f"{LLAMA} {options}")["notes"])
    assert ("need 52 Gb/s" in notes) == is_slow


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
        ("llama", "--gpu-cache 55.16", "unit"),
        ("llama", "--gpu-cache 0.9", "unit"),
        ("llama", "--gpu-cache 55", "unit"),
        ("llama", "--gpu-cache 59055800320", "59,055,800,320 tokens, each GPU's KV cache would have"),
        ("llama", "--gpu-cache 256M", "each GPU's KV cache would have 19.1 TiB"),
        ("llama", "--gpu-cache 3TiB", "each GPU's KV cache would have 3 TiB"),
        ("qwen", "--gpu-cache 290,864", "hybrid"),
        ("llama", "--arm", "needs --gpus-per-node"),
        ("llama", "--disk nvme0", "absolute"),
        ("llama", "--disk /a --disk /a/", "twice"),
        ("llama", "--disk-size 1TB", "needs --disk"),
        ("llama", "--disk /a --disk-size 1MB", "too small"),
        ("llama", "--values missing/plan.yaml", "does not exist"),
    ],
)
def test_bad_input_is_explained(capsys: Capture, model: str, options: str, message: str) -> None:
    assert message in answer(capsys, f"{model} {FLEET} {options}", code=2)["message"]
