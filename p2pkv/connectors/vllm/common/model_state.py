"""Reads the state of a vLLM worker's models. Runs in the workers, which need not have p2pkv.

A model's *other state* is all that the checksum of its weights omits: non-persistent buffers, and each module's
attributes, hooks and ``forward``. Steps use some of it as scratch space, so it cannot be compared between engines, but
only with an earlier record of the same worker when no step has run in between.

If a foreign call has changed an attribute to a plain value, such as a tensor that a trainer derives from new weights,
that attribute is *adopted*: the checksum of the weights covers it from then on. Code and objects cannot be adopted.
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
        _ckpt_.* _direct_reload_.* _(loaded|required)_params _already_called_.* .*_do_torchao_reload load_weights
        loaded_shard_ids""",
    "scratch space, which level-2 sleep discards": r".*topk_indices_buffer _mtp_hidden_buffer .*workspace(_buffer)?",
    "runs after the last layer": "compute_logits",
}
"""Regular expressions for the names of the module attributes that are not part of the other state, by reason."""
_DEPTH_MAX: Final = 3
"""The number of nested containers whose items are compared. A container may contain itself."""

_Attribute = tuple[int, str]
"""The number of a model in its worker, and the path of an attribute in that model."""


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


def parameter_tensors(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield the names and tensors that hold the bytes of a model's parameters."""
    for name, parameter in model.named_parameters():
        yield from _unwrapped(name, parameter)


def _unwrapped(name: str, tensor: Any) -> Iterator[tuple[str, Any]]:
    from vllm.model_executor.parameter import SharedWeightParameter

    if isinstance(tensor, SharedWeightParameter):
        parts = tensor.partitions
    elif hasattr(tensor, "__tensor_flatten__"):  # PyTorch's protocol for wrappers, such as quantized tensors
        part_names, _ = tensor.__tensor_flatten__()
        parts = {part_name: getattr(tensor, part_name) for part_name in part_names}
    else:
        yield name, tensor
        return
    for part_name, part in parts.items():
        yield from _unwrapped(f"{name}.{part_name}", part)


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


def is_reloading(worker: Any) -> bool:
    """Return whether a layer-wise reload has taken the models apart, and not yet restored them. Never raises."""
    try:
        return any(parameter.is_meta for model in models_of(worker) for parameter in model.parameters())
    except Exception:  # the comparison reports a model that cannot be read
        return False


def adopt_changes(worker: Any) -> tuple[str, bool] | None:
    """Compare the other state with its record, and adopt the changed attributes if possible. Never raises.

    Returns:
        None if nothing has changed. Otherwise a description of the change, and whether all of it was adopted.
    """
    before = getattr(worker, "p2pkv_other_state", "no record")
    record_other_state(worker)
    after = vars(worker).pop("p2pkv_other_state")
    if isinstance(before, str) or isinstance(after, str):
        return f"may have changed state that cannot be read ({before if isinstance(before, str) else after})", False
    changed = [attribute for attribute in before | after if before.get(attribute) != after.get(attribute)]
    if not changed:
        return None
    opaque = [attribute for attribute in changed if not _is_value(after.get(attribute))]
    if not opaque:
        vars(worker).setdefault("p2pkv_adopted", set()).update(changed)
    (_, first_path), *others = opaque or changed
    more = f" and {len(others)} more" if others else ""
    return f"changed {first_path}{more}", not opaque


def adopted_state(worker: Any) -> list[tuple[_Attribute, object]]:
    """Return the present values of the adopted attributes, in a form whose text is equal in all processes.

    Raises:
        ValueError: one of them is no longer a plain value.
    """
    adopted = getattr(worker, "p2pkv_adopted", None)
    if not adopted:
        return []
    state = _other_state(worker, adopted)
    if not all(map(_is_value, state.values())):
        raise ValueError("an attribute that a worker extension has set can no longer be compared")
    return [(attribute, state.get(attribute)) for attribute in sorted(adopted)]


def _is_value(description: object) -> bool:
    """Return whether a description covers the whole attribute, instead of naming a type or code."""
    if isinstance(description, tuple):
        return all(map(_is_value, description))
    return description is None or isinstance(description, str)


def _other_state(worker: Any, only: set[_Attribute] | None = None) -> dict[_Attribute, object]:
    """Return a comparable description of each attribute.

    Args:
        only: selects the attributes. Views of the weights are then checksummed too, because they may be any slice.
    """
    import torch

    models = models_of(worker)
    unread = [tensor for model in models for tensor in _kv_tensors(model)]
    if only is None:
        unread += [tensor for model in models for tensor in _weight_tensors(model)]
    excluded = set(map(_storage, unread)) - {None}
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
            total = int(checksum(value, factors)) if is_read else None
            sums[id(value)] = f"{value.dtype} {value.shape} {total}"
        return sums[id(value)]

    with torch.inference_mode():
        return {
            (number, path): describe(value, _DEPTH_MAX)
            for number, model in enumerate(models)
            for path, value in _attributes(model)
            if only is None or (number, path) in only
        }


def _attributes(model: Any) -> Iterator[tuple[str, Any]]:
    harmless = re.compile("|".join(" ".join(HARMLESS_ATTRIBUTES.values()).split()))
    for prefix, module in model.named_modules():
        own = vars(module) | module._buffers | {"forward": module.forward}
        backend = getattr(own.get("impl"), "__dict__", {})  # it has an attention layer's scale and window
        own |= {f"impl.{name}": value for name, value in backend.items()}
        yield from ((f"{prefix}.{name}".lstrip("."), own[name]) for name in own if not harmless.fullmatch(name))


def _weight_tensors(model: Any) -> Iterator[Any]:
    yield from model.parameters()
    yield from (buffer for _, buffer in loaded_buffers(model))


def _kv_tensors(model: Any) -> Iterator[Any]:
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
