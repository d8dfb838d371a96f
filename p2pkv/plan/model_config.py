"""Finds and reads a model's ``config.json``."""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from p2pkv import file_checks
from p2pkv.errors import InvalidArgument
from p2pkv.plan import hub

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
        hint = (
            "Pass vLLM's startup log with --engine-log. Or pass --bytes-per-token, "
            "and for a hybrid model --bytes-per-checkpoint."
        )
        super().__init__(problem, hint=hint)


class UnknownArchitecture(UnknownSizes):
    """The model's KV sizes do not follow from its configuration by any known rule."""

    def __init__(self, reason: str, role: str = "model") -> None:
        super().__init__(f"the {role}'s architecture is unknown: {reason}")
        self.reason = reason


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
    path = Path(model).expanduser() if model.startswith("~/") else Path(model)
    hub_name = _HUB_NAME.fullmatch(model)
    if file_checks.is_dir(path):
        settings = _from_file(path / FILE_NAME)
    elif file_checks.exists(path) or model.endswith(".json") or hub_name is None:
        settings = _from_file(path)
    else:
        settings = _from_hub_or_cache(hub_name[1])
    return _language_model(ModelConfig(settings))


def _from_file(path: Path) -> dict[str, Any]:
    settings = _read(path)
    if not settings.get("quantization_config"):
        with contextlib.suppress(FileNotFoundError):  # few models have this file
            settings["quantization_config"] = _read(path.parent / QUANTIZATION_FILE_NAME)
    return settings


def _from_hub_or_cache(name: str) -> dict[str, Any]:
    """Prefer the Hub, as engines do, because the cache may be old or have only some of the files."""
    try:
        return _from_hub(name)
    except hub.DownloadFailed:
        folder = hub.cached_folder(name)
        if folder is None or not (folder / FILE_NAME).is_file():
            raise
    return _from_file(folder / FILE_NAME)


def _from_hub(name: str) -> dict[str, Any]:
    settings = _download(name, FILE_NAME)
    if not settings.get("quantization_config"):
        with contextlib.suppress(hub.NotFound):  # few models have this file
            settings["quantization_config"] = _download(name, QUANTIZATION_FILE_NAME)
    return settings


def _download(name: str, file_name: str) -> dict[str, Any]:
    content = hub.download(name, file_name, FILE_BYTES_MAX + 1)
    return _parse(content, f"hf://{name}/{file_name}")


def _read(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    return _parse(content, str(path))


def _parse(content: bytes, path: str) -> dict[str, Any]:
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
