"""Models whose layouts were recorded from vLLM, and a way to run ``p2pkv plan`` on them."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from p2pkv.cli import main

ROOT: Final = Path(__file__).resolve().parents[3]
MODELS: Final[dict[str, Any]] = yaml.safe_load(Path(__file__).with_name("models.yaml").read_text())
LOG: Final = """\
(Worker_TP0 pid=9) INFO [gpu_worker.py:906] Available KV cache memory: 50.0 GiB
(EngineCore pid=7) INFO GPU KV cache size: 655,360 tokens, Maximum concurrency for 131,072 tokens per request: 5.00x
"""
"""That of Llama 3.3 70B at TP 4."""


def write_config(folder: Path, config: object) -> Path:
    """Create a model's folder, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def run(arguments: str) -> object:
    """Run ``p2pkv plan``, and return its exit code."""
    with pytest.raises(SystemExit) as ended:
        main(["plan", *shlex.split(arguments)])
    return ended.value.code


def answer(capsys: pytest.CaptureFixture[str], arguments: str, code: int = 0) -> dict[str, Any]:
    """Return the command's JSON, or its error."""
    found = run(f"{arguments} --json")
    captured = capsys.readouterr()
    assert found == code, captured.err
    result: dict[str, Any] = json.loads(captured.err)["error"] if code else json.loads(captured.out)
    return result
