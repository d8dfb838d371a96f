"""Compares two ``VllmConfig`` objects attribute by attribute, and lists the differences that p2pkv intends."""

import dataclasses
import enum
import types

INTENDED = {
    "kv_transfer_config": "It is the connector's own option.",
    "instance_id": "vLLM gives every engine a new one.",
    "model_config.p2pkv_records": "The state of the model's files before vLLM reads them. Only p2pkv reads it.",
    "model_config.p2pkv_media_hashes": "Media hashes omit the model's path, so that replicas agree on them.",
}
"""The attributes that may differ, each with its reason."""


def attributes(value, path="", parents=()):
    """Yield the path and the value of everything in a configuration, including private and derived attributes."""
    is_opaque = isinstance(value, type | enum.Enum | types.FunctionType | types.ModuleType)
    if id(value) in parents:
        return
    if isinstance(value, dict):
        children = value
    elif isinstance(value, list | tuple):
        children = dict(enumerate(value))
    elif not is_opaque and (dataclasses.is_dataclass(value) or hasattr(value, "__dict__")):
        names = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
        children = {name: getattr(value, name, None) for name in names} | getattr(value, "__dict__", {})
    else:
        children = None
    if not children:
        yield path, type(value) if children is not None else value
        return
    for name, child in children.items():
        yield from attributes(child, f"{path}.{name}".removeprefix("."), (*parents, id(value)))


def unintended_differences(plain, connected):
    """Return both values of each attribute that differs without a reason in :data:`INTENDED`."""
    before = dict(attributes(plain))
    after = dict(attributes(connected))
    assert len(before) > 300, "the comparison does not reach the whole configuration"
    differences = {
        path: (before.get(path, "absent"), after.get(path, "absent"))
        for path in before.keys() | after.keys()
        if before.get(path, "absent") != after.get(path, "absent")
    }
    return {path: values for path, values in differences.items() if not _is_intended(path)}


def _is_intended(path):
    # A drafter's configuration refers to that of its target.
    path = path.removeprefix("speculative_config.target_").removeprefix("speculative_config.draft_")
    return any(path == intended or path.startswith(f"{intended}.") for intended in INTENDED)
