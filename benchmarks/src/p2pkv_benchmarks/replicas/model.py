"""Generates the model that local replicas serve, and reads a model's sizes."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from p2pkv import launch
from p2pkv.config.files import TOO_DEEP, read_limited
from p2pkv.errors import ConfigError
from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.progress import Progress, working

CONFIG_BYTES_MAX: Final = 64 << 20
MODEL_S: Final = 300.0
MODEL_TOKENS_MAX: Final = 16_384
KV_CACHE_BYTES_MIN: Final = 1 << 30
SIZE_FIELDS: Final = (
    "head_dim",
    "hidden_size",
    "max_position_embeddings",
    "num_attention_heads",
    "num_hidden_layers",
    "num_key_value_heads",
)


def context_tokens(model: Path) -> int:
    """Return the value for ``--max-model-len``: the model's context length, capped at the demo's maximum."""
    return min(MODEL_TOKENS_MAX, _text_config(model).get("max_position_embeddings") or MODEL_TOKENS_MAX)


def kv_cache_bytes(model: Path) -> int:
    """Return a KV cache size in bytes that holds two maximum-length sequences of the model in float32. The result is at
    least 1 GiB.
    """
    return max(KV_CACHE_BYTES_MIN, 2 * context_tokens(model) * token_bytes(model))


def token_bytes(model: Path) -> int:
    """Return the size of one token's KV in float32."""
    config = _text_config(model)
    heads = config.get("num_attention_heads") or 1
    head_size = config.get("head_dim") or config.get("hidden_size", 0) // heads
    return int(config.get("num_hidden_layers", 0) * (config.get("num_key_value_heads") or heads) * head_size * 8)


def _text_config(model: Path) -> dict[str, int]:
    path = model / "config.json"
    try:
        config: dict[str, Any] = json.loads(read_limited(path, "the model's configuration", CONFIG_BYTES_MAX))
        config = {**config.get("text_config", {}), **config}
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        reason = TOO_DEEP if isinstance(error, RecursionError) else error
        raise ConfigError("the model's configuration is not a JSON object", path=path, reason=reason) from None
    sizes = {name: config[name] for name in SIZE_FIELDS if config.get(name) is not None}
    for name, size in sizes.items():
        if not isinstance(size, int) or size < 0:
            raise ConfigError(f"the model's {name} is not a whole number", path=path, value=size)
    return sizes


def make_model(
    python: Path, directory: Path, progress: Progress = lambda _: None, arguments: Sequence[str] = ()
) -> Path:
    """Return ``directory``, after atomically creating a small random-weight model there if it does not exist.
    ``arguments`` are those of :mod:`p2pkv.launch.tiny_model`.

    Raises:
        ConfigError: ``directory`` exists but does not contain a model.
        ProcessFailed: the model generator failed.
    """
    if (directory / "config.json").exists():
        return directory
    if directory.exists():
        raise ConfigError(
            "the model directory has no config.json",
            hint="Remove the directory, or choose another one.",
            directory=directory,
        )
    script = Path(launch.__file__).with_name("tiny_model.py")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".model-", dir=directory.parent) as scratch:
        made = Path(scratch) / "model"
        log = Path(scratch) / "log"
        child = Child("the model generator", [str(python), "-P", str(script), str(made), *arguments], log)
        try:
            with working(progress, "generating a small random-weight model"):
                code = child.wait(MODEL_S)
        finally:
            child.stop()
        if code:
            raise ProcessFailed(f"cannot generate the model:\n{child.tail()}")
        made.rename(directory)
    return directory
