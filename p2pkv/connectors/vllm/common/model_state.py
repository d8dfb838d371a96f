"""Reads the state of a vLLM worker's models. Runs in the workers, which need not have p2pkv.

A model's *other state* is all that the checksum of its weights omits: non-persistent buffers, and each module's
attributes, hooks and ``forward``. Steps use some of it as scratch space, so it cannot be compared between engines, but
only with an earlier record of the same worker when no step has run in between.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Iterator
from typing import Any, Final

import cloudpickle

HARMLESS_ATTRIBUTES: Final = {
    "covered by the weights' checksum, or visited separately": "_parameters _buffers _modules",
    "adapters, which are identified when they are loaded": r"""
        .*lora_[ab]_stacked.* adapter_enabled expert_lora_slot_rank full_(weight|bias)_stacked full_module_.*""",
    "the bookkeeping of vLLM's weight loaders": r"""
        _ckpt_.* _direct_reload_.* _(loaded|required)_params _already_called_.* .*_do_torchao_reload load_weights""",
}
"""Regular expressions for the names of the module attributes that are not part of the other state, by reason."""
_DEPTH_MAX: Final = 3
"""The number of nested containers whose items are compared. A container may contain itself."""


def models_of(worker: Any) -> list[Any]:
    """Return a worker's model, and its draft model if it has one."""
    models = worker.get_model(), getattr(worker, "get_draft_model", lambda: None)()
    return [model for model in models if model is not None]


def _slices(tensor: Any, limit: int) -> Any:
    """Yield a tensor's elements in slices of at most ``limit`` bytes, without copying if it is contiguous."""
    if tensor.is_contiguous():
        yield from tensor.view(-1).split(limit // tensor.element_size())
    elif (row_bytes := tensor[0].numel() * tensor.element_size()) > limit:
        for row in tensor:
            yield from _slices(row, limit)
    else:
        yield from (part.contiguous().view(-1) for part in tensor.split(limit // row_bytes))


def checksum(tensor: Any, factors: dict[Any, Any]) -> Any:
    """Compute a tensor's checksum on the tensor's device, as the sum of its 64-bit words weighted by odd
    multipliers. ``factors`` caches those by device.
    """
    import torch

    device, tensor = tensor.device, tensor.detach()
    # A GPU needs large slices but has little free memory. On a CPU, slices stay small enough for one thread.
    limit = 256 << 10 if device.type == "cpu" else 8 << 20
    if device not in factors:
        count = torch.arange(limit // 8, dtype=torch.int64, device=device)
        factors[device] = count.mul_(0x3C6EF372FE94F82A).add_(1)
    # Traverse in memory order, so that a transposed weight need not be copied.
    tensor = tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True))
    total = torch.zeros((), dtype=torch.int64, device=device)
    for number, elements in enumerate(_slices(tensor, limit)):
        data = elements.view(torch.uint8)
        if data.numel() % 8 or data.storage_offset() % 8:
            data = torch.nn.functional.pad(data, (0, -data.numel() % 8)).clone()
        words = data.view(torch.int64)
        total += (words * factors[device][: words.numel()]).sum() * (2 * number + 1)
    return total


def loaded_buffers(model: Any) -> Any:
    """Yield the buffers that a checkpoint can set, such as KV scales. Steps use the others as scratch space."""
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(recurse=False):
            if buffer.is_floating_point() and name not in module._non_persistent_buffers_set:
                yield f"{prefix}.{name}", buffer


def record_other_state(worker: Any) -> None:
    """Save the other state in the worker. Never raises, because an exception would crash a multi-worker engine."""
    try:
        worker.p2pkv_other_state = _other_state(worker)
    except Exception as error:  # vLLM and torch may raise any type
        worker.p2pkv_other_state = repr(error)


def compare_other_state(worker: Any) -> str:
    """Describe how the other state differs from its record, or return "" if it is equal. Never raises."""
    before = getattr(worker, "p2pkv_other_state", "no record")
    record_other_state(worker)
    after = vars(worker).pop("p2pkv_other_state")
    if isinstance(before, str) or isinstance(after, str):
        return f"may have changed state that cannot be read ({before if isinstance(before, str) else after})"
    changed = [name for name in before | after if before.get(name) != after.get(name)]
    return f"changed {changed[0][1]}" + f" and {len(changed) - 1} more" * (len(changed) > 1) if changed else ""


def _other_state(worker: Any) -> dict[tuple[int, str], object]:
    """Return a comparable description of each attribute, by the model's number and the attribute's path."""
    import torch

    models = models_of(worker)
    excluded = {_storage(tensor) for model in models for tensor in _weights_and_kv(model)} - {None}
    factors: dict[Any, Any] = {}
    sums: dict[int, object] = {}  # many layers refer to the same tensor

    def describe(value: Any, depth: int) -> object:
        if value is None or isinstance(value, (int, float, str, bytes, enum.Enum, torch.dtype)):
            return repr(value)  # unlike the value, this is equal for NaN
        if isinstance(value, (dict, list, tuple)) and depth:
            items = value.items() if isinstance(value, dict) else value
            return tuple(describe(item, depth - 1) for item in items) if value else ()
        if not isinstance(value, torch.Tensor):  # a reload creates equivalent kernels and closures
            return getattr(value, "__code__", type(value))
        if id(value) not in sums:
            is_read = value.numel() and not value.is_meta and _storage(value) not in excluded
            sums[id(value)] = value.dtype, value.shape, int(checksum(value, factors)) if is_read else None
        return sums[id(value)]

    with torch.inference_mode():
        return {
            (number, path): describe(value, _DEPTH_MAX)
            for number, model in enumerate(models)
            for path, value in _attributes(model)
        }


def _attributes(model: Any) -> Iterator[tuple[str, Any]]:
    harmless = re.compile("|".join(" ".join(HARMLESS_ATTRIBUTES.values()).split()))
    for prefix, module in model.named_modules():
        own = vars(module) | module._buffers | {"forward": module.forward}
        backend = getattr(own.get("impl"), "__dict__", {})  # it has an attention layer's scale and window
        own |= {f"impl.{name}": value for name, value in backend.items()}
        yield from ((f"{prefix}.{name}".lstrip("."), own[name]) for name in own if not harmless.fullmatch(name))


def _weights_and_kv(model: Any) -> Iterator[Any]:
    yield from model.parameters()
    yield from (buffer for _, buffer in loaded_buffers(model))
    for module in model.modules():
        cache = getattr(module, "kv_cache", ())
        yield from cache if isinstance(cache, (list, tuple)) else [cache]


def _storage(tensor: Any) -> int | None:
    """Return the address that a tensor has in common with its views, or None if it has no memory of its own."""
    try:
        return tensor.untyped_storage().data_ptr() or None
    except (AttributeError, RuntimeError):
        return None


cloudpickle.register_pickle_by_value(sys.modules[__name__])
