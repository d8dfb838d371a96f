"""Determines which content the LoRA adapters in a vLLM worker have. The functions that take a worker run in it as RPCs.

A path does not identify an adapter: the files may change after the load, differ between hosts, or be read again after
an eviction. Each adapter is therefore labeled with a digest of its files at the moment when vLLM reads them. An adapter
that reaches a worker in any other way has no label, and its blocks are not shared.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from vllm.lora.request import LoRARequest

from p2pkv.connectors.identity.adapter_files import content_digest

WEIGHT_FILES: Final = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")
"""The possible names of an adapter's weights. vLLM reads the first that exists."""
_LABEL: Final = "p2pkv_content"


def directory_of(adapter: LoRARequest) -> str:
    """Return the directory from which vLLM would load an adapter now. Like vLLM, download one that is on the Hub."""
    if os.path.isabs(adapter.lora_path):
        return str(adapter.lora_path)
    try:
        from vllm.lora.utils import get_adapter_absolute_path  # slow to import

        return str(get_adapter_absolute_path(adapter.lora_path))
    except Exception:  # the Hub's client may raise any type, and vLLM reports it when it loads the adapter
        return str(adapter.lora_path)


def content_in(directory: str, adapter: LoRARequest) -> str:
    """Return the content digest of the adapter files in a directory, or "" if it cannot be determined."""
    weights = next(filter(os.path.isfile, (Path(directory, name) for name in WEIGHT_FILES)), None)
    if weights is None or type(adapter) is not LoRARequest or getattr(adapter, "tensorizer_config_dict", None):
        return ""  # subclasses bring their own tensors
    content = content_digest([Path(directory, "adapter_config.json"), weights])
    return content and content + "-3d" * adapter.is_3d_lora_weight


def label_loads(worker: Any) -> str:
    """Make a worker label the adapters that it loads. Return "" on success, and otherwise what is wrong.

    Like every RPC, this must not raise, because that would stop an engine with several workers.
    """

    class Reached(Exception):
        pass

    def probe(adapter: LoRARequest) -> None:
        raise Reached

    try:
        manager = worker.model_runner.lora_manager
        load, manager._load_adapter = manager._load_adapter, probe
        try:
            worker.add_lora(LoRARequest("p2pkv-check", max(_labels(worker), default=0) + 1, os.devnull))
        finally:
            manager._load_adapter = load
    except Reached:
        manager._load_adapter = functools.partial(_load_with_label, load)
        return ""
    except Exception as error:  # a changed vLLM may raise any type
        return f"{type(error).__name__}: {error}"
    return "add_lora does not call _load_adapter"


def load_and_list(worker: Any, adapters: Sequence[LoRARequest]) -> dict[int, str]:
    """Load the adapters of the next step as that step would. Return the content of all loaded adapters by ID, with ""
    for unknown content.
    """
    # An adapter that is not listed is not shared, and the step itself reports why it cannot be loaded.
    with contextlib.suppress(Exception):
        loaded = _labels(worker)
        for adapter in sorted(adapters, key=lambda each: each.lora_int_id not in loaded):  # so none evicts another
            worker.add_lora(adapter)
        return _labels(worker)
    return {}


def _labels(worker: Any) -> dict[int, str]:
    models = worker.model_runner.lora_manager._adapter_manager.list_adapters()
    return {number: getattr(model, _LABEL, "") for number, model in models.items()}


def _load_with_label(load: Callable[[LoRARequest], Any], adapter: LoRARequest) -> Any:
    if type(adapter) is not LoRARequest or not (content := content_in(directory := directory_of(adapter), adapter)):
        return load(adapter)
    model = load(msgspec.structs.replace(adapter, lora_path=directory))  # a Hub branch may move at any time
    with contextlib.suppress(AttributeError):  # an adapter of an unknown form gets no label
        for layer in model.loras.values():
            # Unless vLLM has copied them, the tensors are a mapping of the file, and change when it is overwritten.
            layer.lora_a, layer.lora_b = (it if it.is_pinned() else it.clone() for it in (layer.lora_a, layer.lora_b))
        if content_in(directory, adapter) == content:
            setattr(model, _LABEL, content)
    return model
