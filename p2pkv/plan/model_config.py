"""Finds and reads a model's ``config.json``."""

from __future__ import annotations

import json
import re
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from p2pkv.errors import ConfigError, InvalidArgument

FILE_NAME: Final = "config.json"
QUANTIZATION_FILE_NAME: Final = "hf_quant_config.json"
"""vLLM reads ModelOpt's settings from this file if the configuration has none."""
FILE_BYTES_MAX: Final = 16 << 20
"""Quantized models list their modules, which can take megabytes."""
NUMBER_MAX: Final = 1 << 24
_HUB_NAME: Final = re.compile(r"(?:https://huggingface\.co/|hf://)?(\w[-.\w]*(?:/\w[-.\w]*)?)/?")
_TEXT_SECTIONS: Final = ("text_config", "llm_config", "language_config")


class UnknownSizes(InvalidArgument):
    """The model's KV sizes cannot be derived, so a figure must give them."""

    def __init__(self, problem: str) -> None:
        hint = "Pass vLLM's startup log with --engine-log, or the size with --bytes-per-token."
        super().__init__(problem, hint=hint)


class UnknownArchitecture(UnknownSizes):
    """The model's KV sizes do not follow from its configuration by any known rule."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the model's architecture is unknown: {reason}")


@dataclass(frozen=True)
class ModelConfig:
    """The settings of a language model. Reading one that is missing or malformed raises UnknownArchitecture."""

    settings: dict[str, Any]

    @property
    def model_type(self) -> str:
        """The name of the architecture in transformers."""
        return self.text("model_type")

    def has(self, name: str) -> bool:
        """Return whether a setting is present, and neither null, false, zero nor empty."""
        return bool(self.settings.get(name))

    def text(self, name: str) -> str:
        """Return a setting as text, which is empty if the setting is absent."""
        return str(self.settings.get(name) or "")

    def number(self, name: str) -> int:
        """Return a positive integer."""
        value = self.settings.get(name)
        if type(value) is not int or not 0 < value <= NUMBER_MAX:
            raise UnknownArchitecture(f"its configuration has no valid {name}")
        return value

    def entries(self, name: str) -> list[str]:
        """Return the entries of a list, or the characters of a pattern."""
        value = self.settings.get(name)
        if not isinstance(value, list | str):
            raise UnknownArchitecture(f"its configuration has no valid {name}")
        return [str(entry) for entry in value]

    def section(self, name: str) -> ModelConfig:
        """Return a nested group of settings, which is empty if it is absent."""
        value = self.settings.get(name)
        return ModelConfig(value if isinstance(value, dict) else {})


def load(model: str) -> ModelConfig:
    """Read the configuration of a model, given as a file, a folder or a Hub name."""
    settings = _read(_locate(model, FILE_NAME))
    if not settings.get("quantization_config"):
        settings["quantization_config"] = _separate_quantization(model)
    return _language_model(ModelConfig(settings))


def _separate_quantization(model: str) -> dict[str, Any]:
    try:
        return _read(_locate(model, QUANTIZATION_FILE_NAME))
    except FileNotFoundError:
        return {}


def _read(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise InvalidArgument("the model's configuration is too large", path=path, hint=f"Give its {FILE_NAME}.")
    try:
        settings = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument("the model's configuration is not JSON", path=path, reason=error) from error
    if not isinstance(settings, dict):
        raise InvalidArgument("the model's configuration is not a JSON object", path=path)
    return settings


def _language_model(config: ModelConfig) -> ModelConfig:
    """Return the part of a multimodal model that has the KV cache."""
    for name in _TEXT_SECTIONS:
        if config.has(name):
            inherited = {"quantization_config": config.settings.get("quantization_config")}
            return ModelConfig(inherited | config.section(name).settings)
    return config


def _locate(model: str, file_name: str) -> Path:
    path = Path(model).expanduser() if model.startswith("~/") else Path(model)
    if path.is_dir():
        return path / file_name
    hub_name = _HUB_NAME.fullmatch(model)
    if path.exists() or model.endswith(".json") or hub_name is None:
        return path if file_name == FILE_NAME else path.parent / file_name
    return _download(hub_name[1], file_name)


def _download(name: str, file_name: str) -> Path:
    """Return the file in the Hub's cache, which engines also use. The client handles tokens and offline mode."""
    alternative = f"pass the path of the model's {FILE_NAME}"
    try:
        from huggingface_hub import hf_hub_download
        from huggingface_hub.errors import EntryNotFoundError
    except ImportError as error:
        install = shlex.join([sys.executable, "-m", "pip", "install", "huggingface_hub"])
        raise ConfigError("a Hub name needs huggingface_hub", hint=f"Run {install}, or {alternative}.") from error
    try:
        return Path(hf_hub_download(name, file_name))
    except Exception as error:  # the client's errors have no common base, and vary with its HTTP library
        is_optional = file_name != FILE_NAME
        if is_optional and isinstance(error, EntryNotFoundError):
            raise FileNotFoundError(file_name) from error
        reason = str(error).strip().partition("\n")[0]
        hint = f"Check the name, set HF_TOKEN for a gated model, or {alternative}."
        problem = "the model is no local path, and the Hub did not return its configuration"
        raise ConfigError(problem, model=name, reason=reason, hint=hint) from error
