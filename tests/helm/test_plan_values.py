"""The chart and the agent accept the values that the guide's ``p2pkv plan`` commands write."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from p2pkv.config import load, parse_size
from tests.helm.charts import ROOT, one, render
from tests.unit.plan.models import LOG, MODELS, answer, write_config

COMMANDS = re.findall(r"(?m)^\$ p2pkv plan (\S+) (.*)", (ROOT / "docs" / "guide" / "planning.md").read_text())
QWEN3_8B = {"model_type": "qwen3", "num_hidden_layers": 36, "num_key_value_heads": 8, "head_dim": 128}
CONFIGS = {name: model["config"] for name, model in MODELS.items()} | {"Qwen3-8B": QWEN3_8B}


def test_the_guide_has_three_fleets() -> None:
    assert len(COMMANDS) == 3


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
@pytest.mark.parametrize(("model", "options"), COMMANDS, ids=[model for model, _ in COMMANDS])
def test_the_chart_takes_the_planned_memory(
    model: str,
    options: str,
    engine: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    write_config(Path(model), CONFIGS[Path(model).name])
    Path("vllm.log").write_text(LOG)
    plan = answer(capsys, f"{model} {options} --engine {engine}")
    objects = render(files=[str(tmp_path / "plan.yaml")])

    pods = [each["spec"]["template"]["spec"] for each in objects if each["kind"] == "DaemonSet"]
    limits = sum(int(pod["containers"][0]["resources"]["limits"]["memory"]) for pod in pods)
    assert limits == pytest.approx(plan["host_memory_bytes"], rel=0.01)
    for pod in pods:
        assert any(each.get("value") == "arm64" for each in pod["tolerations"]) == ("--arm" in options)

    Path("p2pkv.yaml").write_text(one(objects, "ConfigMap")["data"]["p2pkv.yaml"])
    settings = load(tmp_path / "p2pkv.yaml", environ={})
    assert parse_size(settings.store.capacity) == plan["arena_bytes"]
    assert parse_size(settings.disk.capacity) * len(settings.disk.path) == plan["disk_bytes"]
